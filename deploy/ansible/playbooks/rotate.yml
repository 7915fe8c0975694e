---
- name: Rotate the cluster CA and the mesh CA
  hosts: rostra_servers
  become: true
  gather_facts: false
  tasks:
    - name: Validate the sites
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: sites.yml

    - name: Rotate the CAs
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: rotate_cluster_ca.yml

- name: Rotate the agent, backup and Prometheus tokens
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  tasks:
    - name: Read the variables
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: inventory.yml

    - name: Rotate the agent token
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: rotate_agent_tokens.yml

    - name: Rotate the DNS token
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: rotate_dns_token.yml
      when: rostra_model.has_sites

    - name: Check for the backup timer
      ansible.builtin.stat:
        path: /etc/systemd/system/rostra-backup.timer
      register: rostra_timer

    - name: Rotate the backup token
      ansible.builtin.include_role:
        name: rostra.rostra.rostra_backup
      vars:
        rostra_renews_tokens: true
      when: rostra_timer.stat.exists

    - name: Rotate the Prometheus token
      ansible.builtin.include_role:
        name: rostra.rostra.rostra_monitoring
      vars:
        rostra_renews_tokens: true
      when: rostra_model.monitoring

- name: Rotate the management token
  hosts: rostra_servers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Rotate the management token
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: rotate_management_token.yml

- name: Summarize the run
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  tasks:
    - name: Name the hosts that were skipped
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: summary.yml
