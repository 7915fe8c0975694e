---
- name: Prepare every host
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  tasks:
    - name: Validate the inventory
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: validate.yml
      vars:
        rostra_writes_content: true

    - name: Install and configure
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: prepare.yml

    - name: Require the servers
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: require_servers.yml

- name: Start the servers
  hosts: rostra_servers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Bootstrap or join the cluster
      ansible.builtin.include_role:
        name: rostra.rostra.rostra_server
      when: rostra_is_prepared is defined and not rostra_model.is_follower # a check ends before, on a new host

    - name: Bootstrap or join the sites that follow the primary
      ansible.builtin.include_role:
        name: rostra.rostra.rostra_server
      when: rostra_is_prepared is defined and rostra_model.is_follower

    - name: Link the sites
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: links.yml
      when: rostra_is_prepared is defined and rostra_model.datacenters | length > 1

    - name: Set the lifetime of leaf certificates # before the clients request theirs
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: leaf_ttl.yml
      when: rostra_is_prepared is defined

# The servers take part, because Ansible would end the whole run if all hosts of a play failed.
- name: Start the client agents, and configure DNS forwarding and Prometheus
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  tasks:
    - name: Join the cluster
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: client.yml
      when: rostra_is_prepared is defined and inventory_hostname not in groups['rostra_servers'] # a check ends before, on a new host

    - name: Configure DNS forwarding and Prometheus
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: site_extras.yml
      when: rostra_is_prepared is defined and (rostra_model.is_follower or rostra_model.dns_state | length > 0 or rostra_model.monitoring)

- name: Apply the cluster-wide configuration
  hosts: rostra_servers
  become: true
  gather_facts: false
  tasks:
    - name: Write policies, intentions and keys
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: content.yml
      vars:
        rostra_fails_later: true
      when: rostra_is_prepared is defined # a check ends before, on a new host

    - name: Create the recovery key
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: recovery_key.yml
      when:
        - rostra_is_prepared is defined
        - rostra_is_operator_host
        - rostra_model.recovery_key_dir | length > 0

- name: Summarize the run
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  tasks:
    - name: Name what is left to do
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: site_summary.yml

- name: Fail if the inventory contradicts another writer's deny
  hosts: rostra_servers
  gather_facts: false
  tasks:
    - name: Name the denies that were kept
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: kept_denies.yml
