---
- name: Prepare every host
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Install and configure
      ansible.builtin.include_role:
        name: rostra.rostra.rostra

- name: Start the servers
  hosts: rostra_servers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Bootstrap or join the cluster
      ansible.builtin.include_role:
        name: rostra.rostra.rostra_server
      when: rostra_is_prepared is defined and not rostra_follows_primary # a check ends before, on a new host

    - name: Bootstrap or join the sites that follow the primary
      ansible.builtin.include_role:
        name: rostra.rostra.rostra_server
      when: rostra_is_prepared is defined and rostra_follows_primary

    - name: Link the sites
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: links.yml
      when: rostra_is_prepared is defined and rostra_datacenters | default([]) | length > 1

    - name: Set the lifetime of leaf certificates # before the clients request theirs
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: leaf_ttl.yml
      when: rostra_is_prepared is defined and rostra_leaf_cert_ttl | default('', true) | length > 0

- name: Start the client agents
  hosts: rostra_agents:!rostra_servers
  become: true
  gather_facts: false
  tasks:
    - name: Join the cluster
      ansible.builtin.include_role:
        name: rostra.rostra.rostra_agent
      when: rostra_is_prepared is defined # a check ends before, on a new host

- name: Configure DNS forwarding and Prometheus
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  tasks:
    - name: Let DNS resolve the names of other sites
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: dns_token.yml
      when: rostra_is_prepared is defined and rostra_follows_primary
    - name: Configure DNS forwarding
      ansible.builtin.include_role:
        name: rostra.rostra.rostra_dns
      when: rostra_is_prepared is defined and rostra_dns_state is defined
    - name: Configure Prometheus
      ansible.builtin.include_role:
        name: rostra.rostra.rostra_monitoring
      when: rostra_is_prepared is defined and rostra_monitoring | default(false)

- name: Apply the cluster-wide configuration
  hosts: rostra_servers
  become: true
  gather_facts: false
  tasks:
    - name: Write policies, intentions and keys
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: content.yml
      when: rostra_is_prepared is defined # a check ends before, on a new host

    - name: Create the recovery key
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: recovery_key.yml
      when:
        - rostra_is_prepared is defined
        - rostra_is_operator_host
        - rostra_recovery_key_dir | default('.') | length > 0
