---
- name: Allow the agent to register only its host's services
  ansible.builtin.import_tasks: ask_servers.yml
  vars:
    rostra_step: permit_agents
    rostra_request:
      services: "{{ rostra_model.permitted_services + rostra_host.imported_services }}"
      gateway: "{{ rostra_model.mesh_gateway }}"

- name: Register the services now # the agent would otherwise retry within 15 s
  ansible.builtin.command:
    cmd: systemctl reload rostra.service # noqa: command-instead-of-module
  changed_when: true
  when: rostra_answer.changed and not ansible_check_mode
