---
# Runs one step of a live migration: -e rostra_migration_step=follow. --check previews it. See docs/get-started/migrate.md.
- name: Prepare the step, and change the phase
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

    - name: Check every host, and run the cluster's command
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: live_token.yml
      vars:
        rostra_live_tasks: live_prepare.yml

- name: Change the hosts of Consul's clients, in batches
  hosts: rostra_consul_clients
  become: true
  gather_facts: false
  serial: "{{ rostra_agents_at_once | default(1) }}"
  any_errors_fatal: true
  tasks:
    - name: Change the host
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: live_token.yml
      vars:
        rostra_live_tasks: live_host.yml

- name: Change the hosts of Consul's servers, one at a time
  hosts: rostra_consul_servers
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Change the host
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: live_token.yml
      vars:
        rostra_live_tasks: live_host.yml

- name: Finish the step
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Show the status of the migration
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: live_finish.yml
