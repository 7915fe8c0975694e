---
- name: Restore a snapshot
  hosts: rostra_servers
  become: true
  gather_facts: false
  tasks:
    - name: Validate the sites
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: sites.yml
      vars:
        rostra_needs_one_site: true

    - name: Restore a snapshot
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: restore.yml
