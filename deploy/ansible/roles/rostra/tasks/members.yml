---
- name: Find the servers that belong to a cluster
  ansible.builtin.stat:
    path: "{{ rostra_data_dir }}/tls/issued.pem"
  delegate_to: "{{ item }}"
  loop: "{{ rostra_play_sites | map('extract', rostra_servers_by_site) | flatten if rostra_has_sites else rostra_site_servers }}"
  run_once: true
  ignore_unreachable: true
  register: rostra_states

- name: Record the cluster's servers
  ansible.builtin.set_fact:
    rostra_members: "{{ rostra_site_states | selectattr('stat', 'defined') | selectattr('stat.exists') | map(attribute='item') | list }}"
    rostra_unreachable_servers: "{{ rostra_site_states | rejectattr('stat', 'defined') | map(attribute='item') | list }}"
  vars:
    rostra_site_states: "{{ rostra_states.results | selectattr('item', 'in', rostra_site_servers) | list }}"
