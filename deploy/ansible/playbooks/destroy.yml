---
- name: Check the names of the hosts
  hosts: all
  gather_facts: false
  tasks:
    - name: Require rostra_destroy
      rostra.rostra.rostra_inventory:
        step: check_destroy
      run_once: true

    - name: Require that the inventory has each host
      ansible.builtin.assert:
        that: query('ansible.builtin.inventory_hostnames', item | regex_replace('^[!&]', '')) | length > 0
        quiet: true
        fail_msg: >-
          Nothing was removed, because the inventory has no host {{ item }}. Add the host again. If it is gone for good,
          run `rostra operator node revoke {{ item }}` on a server
      loop: "{{ (rostra_destroy.split(',') if rostra_destroy is string else [rostra_destroy] | flatten) | map('trim') | select | list }}"
      run_once: true

- name: Determine the hosts to remove Rostra from
  hosts: &hosts "{{ 'rostra_servers:rostra_agents' if rostra_destroy | default('') == 'all' else rostra_destroy | default('!all') }}"
  become: true
  gather_facts: false
  tasks:
    - name: Validate the sites
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: sites.yml

    - name: Find a redirect from Consul's ports
      ansible.builtin.stat:
        path: /etc/rostra-front.nft # `rostra migrate front -undo` removes it
      register: rostra_redirect

    - name: Stop if an agent answers on Consul's ports
      ansible.builtin.assert:
        that: not rostra_redirect.stat.exists
        quiet: true
        fail_msg: "{{ inventory_hostname }} answers on Consul's ports: run `rostra migrate front -undo` there first"
      any_errors_fatal: true

    - name: Find backups in a directory that the play deletes
      ansible.builtin.find:
        paths: "{{ rostra_model.backup_dir }}"
      register: rostra_endangered
      when: rostra_model.has_backups_among_traces

    - name: Stop if the backups would be deleted
      ansible.builtin.assert:
        that: rostra_endangered.files | default([]) | length == 0
        quiet: true
        fail_msg: "{{ rostra_model.backup_dir }} on {{ inventory_hostname }} is in a directory that this play deletes: move or delete its files first"
      any_errors_fatal: true

    - name: Require the servers
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: require_servers.yml
      vars:
        rostra_needs_all_servers: true

    - name: Find the servers that remain
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: going.yml

- name: Remove the agents
  hosts: *hosts
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Leave the cluster and remove Rostra
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: destroy.yml
      when: inventory_hostname not in groups['rostra_servers']

- name: Remove the servers, one at a time
  hosts: "{{ ([rostra_destroy | default('!all')] | flatten) + ['&rostra_servers'] }}"
  become: true
  gather_facts: false
  any_errors_fatal: true
  serial: 1
  tasks:
    - name: Leave the cluster and remove Rostra
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: destroy.yml

- name: Summarize the run
  hosts: *hosts
  become: true
  gather_facts: false
  tasks:
    - name: Name the hosts that were skipped
      ansible.builtin.import_role:
        name: rostra.rostra.rostra
        tasks_from: summary.yml
