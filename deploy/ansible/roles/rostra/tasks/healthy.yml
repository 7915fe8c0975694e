---
- name: Wait until all servers are healthy
  ansible.builtin.import_tasks: ask_servers.yml
  vars:
    rostra_step: await_servers
    rostra_asked_server: "{{ inventory_hostname if rostra_votes else rostra_operator_host }}"
    rostra_request:
      votes: "{{ rostra_votes }}"
      excused: "{{ rostra_excused_nodes | default([]) }}"
