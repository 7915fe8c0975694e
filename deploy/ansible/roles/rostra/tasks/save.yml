---
- name: Refuse a shared directory
  ansible.builtin.assert:
    that: rostra_model.backup_dir is search(rostra_own_path)
    quiet: true
    fail_msg: "rostra_backup_dir gets mode 0700, so use a dedicated directory, such as {{ rostra_model.backup_dir }}/rostra"

- name: Find the cluster
  ansible.builtin.include_tasks: operator.yml

- name: Save on one server
  when: inventory_hostname == rostra_operator_host
  vars:
    rostra_saved_in: "{{ rostra_saved.stdout | regex_search('(/[^\\n]*[.]snap), ', '\\1') | first }}"
  block:
    - name: Create a private directory for snapshots
      ansible.builtin.file:
        path: "{{ rostra_model.backup_dir }}"
        state: directory
        owner: "{{ rostra_model.user }}"
        group: "{{ rostra_model.group }}"
        mode: "0700"

    - name: Find the number of snapshots to keep
      ansible.builtin.import_tasks: retention.yml

    - name: Save and verify a snapshot
      ansible.builtin.command:
        argv:
          - rostra
          - snapshot
          - agent
          - -interval=0
          - -retain={{ rostra_retained }}
          - -local-path={{ rostra_model.backup_dir }}
          - -token-file={{ rostra_model.token_file }}
      environment:
        CONSUL_HTTP_ADDR: "{{ rostra_api }}"
      register: rostra_saved
      changed_when: true

    - name: Copy it to the controller
      when: rostra_model.backup_fetch_to | length > 0 and rostra_saved is not skipped
      vars:
        rostra_copies: "{{ ([rostra_model.here, rostra_model.backup_fetch_to] + ([rostra_model.datacenter] if rostra_model.has_sites else [])) | path_join }}"
        rostra_copy: "{{ rostra_copies }}/{{ rostra_saved_in | basename }}"
      block:
        - name: Create its directory
          ansible.builtin.command:
            argv: [mkdir, -p, -m, "0700", "{{ rostra_copies }}"]
            creates: "{{ rostra_copies }}"
          delegate_to: localhost
          become: false
          vars: {ansible_become: false} # an inventory variable would override the keyword
        - name: Create the file with mode 0600
          ansible.builtin.copy:
            dest: "{{ rostra_copy }}"
            content: ""
            mode: "0600"
          delegate_to: localhost
          become: false
          vars: {ansible_become: false} # an inventory variable would override the keyword
        - name: Fetch the snapshot
          ansible.builtin.fetch:
            src: "{{ rostra_saved_in }}"
            dest: "{{ rostra_copy }}"
            flat: true

    - name: Say where it is
      ansible.builtin.debug:
        msg: >-
          {{ rostra_saved.stdout_lines | first }}.
          {{ 'A copy is in ' ~ rostra_model.backup_fetch_to ~ ('/' ~ rostra_model.datacenter if rostra_model.has_sites else '') ~ '.'
          if rostra_model.backup_fetch_to else 'No other host has it.' }}
          It contains every key and value of the KV store, so protect it like the servers.
      when: rostra_saved is not skipped
