---
- name: Install the new version on every host
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Install it beside the running version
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
    - name: List the servers
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: leader.yml

- name: Upgrade the followers, one at a time
  hosts: rostra_followers
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Upgrade the host
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: exchange.yml

# The primary's leader is last: its upgrade raises the primary's feature level, which the other sites must already support.
- name: Upgrade the leader
  hosts: "{{ groups['rostra_leaders_of_following_sites'] | default([]) + ['rostra_leader'] }}"
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Upgrade the host # a server that is stopped in order hands the lead over
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: exchange.yml

- name: Upgrade the client agents
  hosts: rostra_agents:!rostra_servers
  become: true
  gather_facts: false
  serial: "{{ rostra_agents_at_once | default(1) }}"
  any_errors_fatal: true
  tasks:
    - name: Upgrade the host
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: exchange.yml

- name: Report what is left to do
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  ignore_errors: true # a host that needed no upgrade may have no running agent
  tasks:
    - name: Find the proxies that need a restart
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: earlier_proxies.yml
