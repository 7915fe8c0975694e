---
- name: Install the new version on every host
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  tasks:
    - name: Validate the inventory
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: validate.yml

    - name: Install it beside the running version
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: prepare.yml
      vars:
        rostra_only_installs: true # each host gets its configuration and units when it is its turn
        rostra_needs_all_servers: true

    - name: Require the servers
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: require_servers.yml
      vars:
        rostra_needs_all_servers: true

- name: Find the leader
  hosts: rostra_servers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Require supported nodes and linked sites # the condition of an include could not read the role's variables
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: oldest_level.yml
      when: inventory_hostname == rostra_site_runner

    - name: List the servers
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: leader.yml

- name: Upgrade the followers, one at a time
  hosts: "{{ groups['rostra_followers'] | default('!all') }}"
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

- name: Plan the batches of client agents
  hosts: rostra_agents:!rostra_servers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Plan the batches
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: plan_batches.yml

- name: Upgrade the client agents
  hosts: "{{ hostvars.localhost.rostra_rolling.hosts | default('!all') }}"
  become: true
  gather_facts: false
  serial: "{{ hostvars.localhost.rostra_rolling.sizes | default(rostra_agents_at_once | default(1), true) }}"
  any_errors_fatal: true
  tasks:
    - name: Require the hosts of earlier batches
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: require_earlier_batches.yml

    - name: Upgrade the host
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: exchange.yml

- name: Summarize the run
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  tasks:
    - name: Name the hosts that were skipped
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: summary.yml
