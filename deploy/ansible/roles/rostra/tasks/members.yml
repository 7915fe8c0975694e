---
- name: Probe the servers
  ansible.builtin.import_tasks: probe_servers.yml

- name: Record the cluster's servers
  ansible.builtin.set_fact:
    rostra_members: "{{ rostra_site_states | selectattr('stat', 'defined') | selectattr('stat.exists') | map(attribute='item') | list }}"
    rostra_unreachable_servers: "{{ rostra_site_states | rejectattr('stat', 'defined') | map(attribute='item') | list }}"
  vars:
    rostra_site_states: "{{ rostra_states.results | selectattr('item', 'in', rostra_model.site_servers) | list }}"
