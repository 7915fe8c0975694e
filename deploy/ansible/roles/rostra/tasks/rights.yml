---
- name: Allow the agent to register only its host's services
  ansible.builtin.import_tasks: ask_servers.yml
  vars:
    rostra_step: permit_agents
    rostra_request:
      services: "{{ rostra_own_names + rostra_linked_names + rostra_host.imported_services }}"
      gateway: "{{ rostra_mesh_gateway | bool }}"
    rostra_own_names: "{{ rostra_all_services | map(attribute='name') | map('string') | list }}"
    # A terminating gateway shows the leaf of each service for which it stands.
    rostra_linked_names: >-
      {{ rostra_config_entries | selectattr('Services', 'defined') | selectattr('Kind', 'eq', 'terminating-gateway')
      | selectattr('Name', 'in', rostra_own_names) | map(attribute='Services') | flatten | map(attribute='Name')
      | reject('eq', '*') | list }}

- name: Register the services now # the agent would otherwise retry within 15 s
  ansible.builtin.command:
    cmd: systemctl reload rostra.service # noqa: command-instead-of-module
  changed_when: true
  when: rostra_answer.changed and not ansible_check_mode
