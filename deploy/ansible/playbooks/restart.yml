---
# A host that an earlier run left down comes first: the health gates of the others would wait for it.
- name: Find unfinished restarts
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  tasks:
    - name: Read the variables
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: inventory.yml

    - name: Group the hosts by the result of their last restart
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: unfinished_restart.yml

    - name: Require the servers
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: require_servers.yml
      vars:
        rostra_needs_all_servers: true

- name: Finish the earlier restarts
  hosts: "{{ groups['rostra_unfinished_restarts'] | default('!all') }}"
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks: &restart
    - name: Restart the host if it is due
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: restart.yml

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

- name: Restart the followers and then the leader, one at a time
  hosts: "{{ groups['rostra_followers'] | default([]) + ['rostra_servers'] }}"
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks: *restart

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

- name: Restart the client agents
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

    - name: Restart the host if it is due
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: restart.yml

- name: Summarize the run
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  tasks:
    - name: Name the hosts that were skipped
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: summary.yml
