---
- name: Schedule snapshots
  ansible.builtin.include_role:
    name: rostra.rostra.rostra
    tasks_from: backups.yml
  vars:
    rostra_calls_alone: true
