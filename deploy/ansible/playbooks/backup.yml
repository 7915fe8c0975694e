---
- name: Save a snapshot
  hosts: rostra_servers
  become: true
  gather_facts: false
  tasks:
    - name: Validate the sites
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: sites.yml

    - name: Save a snapshot
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: save.yml
