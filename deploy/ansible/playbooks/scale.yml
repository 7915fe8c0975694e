---
- name: Remove failed servers that are not in the inventory
  hosts: rostra_servers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Validate the sites
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: sites.yml

    - name: Find the cluster
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: operator.yml

    - name: Remove the servers
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: retire.yml
      vars:
        rostra_only_dead: true

- name: Configure the new list of servers on all hosts # and their firewalls, because a new server may soon lead
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  tasks:
    - name: Validate the inventory
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: validate.yml

    - name: Install and configure
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: prepare.yml

- name: Add new servers
  hosts: rostra_servers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Join the cluster
      ansible.builtin.include_role:
        name: rostra.rostra.rostra_server
      when: rostra_is_prepared is defined # a check ends before, on a new host

- name: Remove running servers that are not in the inventory
  hosts: rostra_servers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Remove the servers
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: retire.yml
      vars:
        rostra_only_dead: false

- name: Summarize the run
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  tasks:
    - name: Name the hosts that were skipped
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: summary.yml
