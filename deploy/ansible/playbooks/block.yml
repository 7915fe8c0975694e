---
- name: Set or remove a host deny on all hosts
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  ignore_unreachable: true
  tasks:
    - name: Change the host deny
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: block.yml
