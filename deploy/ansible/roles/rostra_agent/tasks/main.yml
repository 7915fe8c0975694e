---
- name: Run an agent
  ansible.builtin.include_role:
    name: rostra.rostra.rostra
    tasks_from: agent.yml
  vars:
    rostra_calls_alone: true
