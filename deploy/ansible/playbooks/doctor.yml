---
- name: Diagnose all hosts
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  ignore_unreachable: true
  tasks:
    - name: Run the diagnostics
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: doctor.yml
