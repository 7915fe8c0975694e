---
- name: Restore a snapshot
  hosts: rostra_servers
  become: true
  gather_facts: false
  tasks:
    - name: Restore a snapshot
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: restore.yml
