---
- name: Let DNS resolve the names of other sites
  ansible.builtin.include_tasks: dns_token.yml
  when: rostra_is_follower

- name: Configure DNS forwarding
  ansible.builtin.include_role:
    name: rostra.rostra.rostra_dns
  when: rostra_dns_state is defined

- name: Configure Prometheus
  ansible.builtin.include_role:
    name: rostra.rostra.rostra_monitoring
  when: rostra_monitoring | default(false)
