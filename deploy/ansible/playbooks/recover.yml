---
- name: Check for a leader
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  tasks:
    - name: Validate the sites
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: sites.yml
      vars:
        rostra_needs_one_site: true

    - name: Ask every host
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: lost.yml

- name: Continue from the surviving servers
  hosts: rostra_servers:!rostra_silent
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Compare the logs, and keep the best
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: recover.yml
      when: not rostra_is_led

- name: Join the other servers again
  hosts: rostra_servers:!rostra_silent
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Find the cluster
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: operator.yml
      when: not ansible_check_mode or rostra_is_led

    - name: Join it
      ansible.builtin.include_role:
        name: rostra.rostra.rostra_server
      when: not ansible_check_mode or rostra_is_led
