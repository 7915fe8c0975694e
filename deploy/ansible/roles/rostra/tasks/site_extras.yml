---
- name: Let DNS resolve the names of other sites
  ansible.builtin.include_tasks: dns_token.yml
  when: rostra_model.is_follower

- name: Configure DNS forwarding
  ansible.builtin.include_role:
    name: rostra.rostra.rostra_dns
  when: rostra_model.dns_state | length > 0

- name: Configure Prometheus
  ansible.builtin.include_role:
    name: rostra.rostra.rostra_monitoring
  when: rostra_model.monitoring
