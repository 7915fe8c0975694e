---
- name: Find the servers that belong to a cluster
  ansible.builtin.stat:
    path: "{{ rostra_data_dir }}/tls/issued.pem"
  delegate_to: "{{ item }}"
  loop: "{{ groups['rostra_servers'] }}"
  run_once: true
  ignore_unreachable: true
  register: rostra_states

- name: Record the cluster's servers
  ansible.builtin.set_fact:
    rostra_members: >-
      {{ rostra_states.results | selectattr('stat', 'defined') | selectattr('stat.exists') | map(attribute='item') | list }}
