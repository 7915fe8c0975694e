---
- name: Install the new version on every host
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Install it beside the one that runs
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
      vars:
        rostra_only_installs: true # each host gets its configuration and units when it is its turn

- name: Find the leader
  hosts: rostra_servers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Ask for the servers
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: leader.yml

- name: Exchange the version of the followers, one at a time
  hosts: rostra_followers
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Exchange the version
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: exchange.yml

- name: Exchange the version of the leader
  hosts: rostra_leader
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Exchange the version # a server that is stopped in order hands the lead over
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: exchange.yml

- name: Exchange the version of the agents
  hosts: rostra_agents:!rostra_servers
  become: true
  gather_facts: false
  serial: "{{ rostra_agents_at_once | default(1) }}"
  any_errors_fatal: true
  tasks:
    - name: Exchange the version
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: exchange.yml
