---
- name: Find out which cluster the clients belong to
  hosts: rostra_agents:!rostra_servers
  become: true
  gather_facts: false
  tasks:
    - name: Read the variables
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: inventory.yml

    - name: Read the clients' cluster CA
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: trusted.yml

    - name: Collect the clients' reports
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: client_report.yml

- name: Rebuild the first server from the snapshot
  hosts: rostra_servers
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

    - name: Verify the snapshot, and rebuild
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: rebuild.yml

- name: Add the other servers
  hosts: rostra_servers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Join the cluster
      ansible.builtin.include_role:
        name: rostra.rostra.rostra_server
      when: not ansible_check_mode and not rostra_model.rebuild_preview

- name: Restore the agent tokens that are newer than the snapshot
  hosts: rostra_agents:!rostra_servers
  become: true
  gather_facts: false
  tasks:
    - name: Check the client's agent token
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: reconnected.yml
      when:
        - not ansible_check_mode and not rostra_model.rebuild_preview
        - rostra_trusted_cas | default([]) | length > 0

- name: Summarize the run
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  tasks:
    - name: Name the hosts that were skipped
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: summary.yml
