---
- name: Run a server and its agent
  ansible.builtin.include_role:
    name: rostra.rostra.rostra
    tasks_from: server.yml
  vars:
    rostra_calls_alone: true
