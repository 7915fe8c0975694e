---
# docs/get-started/migrate-with-a-pause.md describes the steps.
# Run it as often as you like; with `-e rostra_takes_over=true` Consul is stopped at the end.
- name: Import each host's services from Consul
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Validate the sites
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: sites.yml
      vars:
        rostra_needs_one_site: true

    - name: Read the services from Consul's agent
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: consul_agent.yml

- name: Import the cluster-wide data from Consul
  hosts: rostra_servers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Copy the data and report differences
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: consul_cluster.yml

- name: Replace Consul
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Replace Consul's clients # a client that fails returns to Consul, and then needs Consul's servers
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: take_over.yml
      when: rostra_model.takes_over and not rostra_was_consul_server

    - name: Replace Consul's servers
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: take_over.yml
      when: rostra_model.takes_over and rostra_was_consul_server
