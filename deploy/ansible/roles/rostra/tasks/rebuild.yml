---
# Rebuilds the cluster on rostra_operator_host. The recovery key goes to standard input, and is never written to a host.
- name: Require a snapshot and a recovery key
  ansible.builtin.assert:
    that:
      - rostra_snapshot_path is file
      - rostra_recovery_key_path is file
    quiet: true
    fail_msg: "name two files on the controller: -e rostra_snapshot=./SNAPSHOT -e rostra_recovery_key=./KEY"
  run_once: true

- name: Require all servers
  ansible.builtin.assert:
    that: rostra_model.site_servers | difference(ansible_play_hosts) | length == 0
    quiet: true
    fail_msg: "a server that takes no part in this run may still have the cluster's data: run the play on all of {{ rostra_model.site_servers | join(', ') }}"
  run_once: true

- name: See which servers belong to a cluster
  ansible.builtin.include_tasks: members.yml

- name: See whether an earlier run rebuilt the first server
  ansible.builtin.command:
    argv: [runuser, "--user={{ rostra_model.user }}", --, cat, "{{ rostra_model.data_dir }}/rebuilt-from"]
  delegate_to: "{{ rostra_operator_host }}"
  run_once: true
  register: rostra_rebuilt_from
  changed_when: false
  failed_when: false
  check_mode: false

- name: Refuse to replace a server that has data
  ansible.builtin.assert:
    that: not rostra_members or rostra_rebuilt_from.rc == 0
    quiet: true
    fail_msg: >-
      Nothing was changed: {{ rostra_members | join(', ') }} still have a cluster's data, which is newer than any snapshot.
      Use rostra.rostra.recover. To discard that data instead, stop their units and empty {{ rostra_model.data_dir }}
  run_once: true

- name: Prepare the host
  ansible.builtin.include_tasks: main.yml

- name: Rebuild the first server
  when: inventory_hostname == rostra_operator_host and not ansible_check_mode
  vars:
    rostra_copy: "{{ rostra_upload.path }}/{{ rostra_model.snapshot | basename }}"
    rostra_reports: "{{ rostra_upload.path }}/client-reports.json"
    rostra_is_compared: "{{ rostra_losses.rc in [0, 2, 3] }}"
    rostra_verified: "{{ rostra_verify.stdout | from_json }}"
  block:
    - name: Create a directory for the snapshot
      ansible.builtin.tempfile:
        path: /var/tmp
        prefix: rostra-rebuild.
        state: directory
      register: rostra_upload
      changed_when: false

    - name: Upload the snapshot
      ansible.builtin.copy:
        src: "{{ rostra_snapshot_path }}"
        dest: "{{ rostra_copy }}"
        mode: "0600"
      changed_when: false
      diff: false

    - name: Verify the snapshot with the recovery key
      ansible.builtin.command:
        argv: [rostra, snapshot, verify, -recovery-key=-, -format=json, "{{ rostra_copy }}"]
        stdin: "{{ lookup('ansible.builtin.file', rostra_recovery_key_path) }}"
      register: rostra_verify
      changed_when: false
      failed_when: false
      no_log: true

    - name: Refuse a snapshot and a key that do not belong together
      ansible.builtin.assert:
        that: rostra_verify.rc | default(1) == 0
        quiet: true
        fail_msg: "Nothing was rebuilt. {{ rostra_verify.stderr | default(rostra_verify.msg) }}"

    - name: Refuse a snapshot of another cluster than the clients'
      ansible.builtin.assert:
        that: rostra_foreign | default('', true) | length == 0
        quiet: true
        fail_msg: >-
          Nothing was rebuilt. The snapshot belongs to cluster {{ rostra_verified.ClusterID }}, whose cluster CA these clients do
          not trust: {{ rostra_foreign }}. They belong to another cluster, or the CA was rotated after the snapshot. To rebuild
          anyway, add --limit=rostra_servers; these clients must then join again
      vars:
        rostra_foreign: >-
          {% for host in groups['rostra_agents'] | default([]) if hostvars[host].rostra_trusted_cas | default([])
          and not hostvars[host].rostra_trusted_cas | intersect(rostra_verified.ClusterCAs | map('trim') | list)
          %}{{ host }}{{ '' if loop.last else ', ' }}{% endfor %}

    - name: Refuse to resume with another snapshot
      ansible.builtin.assert:
        that: rostra_rebuilt_from.rc != 0 or rostra_rebuilt_from.stdout == rostra_verified.ID
        quiet: true
        fail_msg: >-
          {{ inventory_hostname }} was already rebuilt from snapshot {{ rostra_rebuilt_from.stdout }}, and this one is
          {{ rostra_verified.ID }} of cluster {{ rostra_verified.ClusterID }}. To load it into the running cluster, use
          rostra.rostra.restore

    - name: Upload the clients' reports
      ansible.builtin.copy:
        content: >-
          {{ groups['rostra_agents'] | default([]) | map('extract', hostvars) | selectattr('rostra_client_report', 'defined')
          | map(attribute='rostra_client_report') | list | to_json }}
        dest: "{{ rostra_reports }}"
        mode: "0600"
      changed_when: false
      diff: false

    - name: Compare the snapshot with the clients
      ansible.builtin.command:
        argv: [rostra, recover, compare, -recovery-key=-, "{{ rostra_copy }}", "{{ rostra_reports }}"]
        stdin: "{{ lookup('ansible.builtin.file', rostra_recovery_key_path) }}"
      no_log: true
      register: rostra_losses
      changed_when: false
      failed_when: false # no_log would hide the error, so the next task shows it

    - name: List the denies and services that the snapshot lacks
      ansible.builtin.debug:
        msg: "{{ rostra_losses.stdout_lines if rostra_is_compared else ['No client was compared, so denies may end.'] + rostra_losses.stderr_lines }}"

    - name: Rebuild, unless this is a preview
      when: not rostra_model.rebuild_preview
      block:
        - name: Write the server's data directory
          ansible.builtin.command:
            argv: >-
              {{ ['rostra', 'recover', 'rebuild', '-recovery-key=-', '-config-dir=' ~ rostra_model.config_dir,
                  '-management-token-file=' ~ rostra_model.token_file, '-no-join-token']
                 + (['-client-report=' ~ rostra_reports] if rostra_is_compared else [])
                 + (['-force'] if rostra_model.rebuild_force else []) + [rostra_copy] }}
            stdin: "{{ lookup('ansible.builtin.file', rostra_recovery_key_path) }}"
          register: rostra_rebuild
          when: rostra_rebuilt_from.rc != 0
          changed_when: rostra_rebuild.rc | default(1) == 0
          failed_when: false
          no_log: true

        - name: Report the result
          ansible.builtin.assert:
            that: rostra_rebuild is skipped or rostra_rebuild is changed
            fail_msg: >-
              {{ rostra_rebuild.stderr | default('rostra recover rebuild did not run')
                 | replace('add -force', 'add -e rostra_rebuild_force=yes') }}
            success_msg: >-
              Cluster {{ rostra_verified.ClusterID }} was rebuilt from the snapshot of {{ rostra_verified.SaveTime }}. Later writes
              are lost. {{ rostra_rebuild.stderr | default('') }}

        - name: Start the rebuilt server
          ansible.builtin.include_tasks: run.yml

        - name: Wait until it leads
          ansible.builtin.include_tasks: healthy.yml

  always:
    - name: Remove the uploaded snapshot
      ansible.builtin.file:
        path: "{{ rostra_upload.path }}"
        state: absent
      when: rostra_upload.path is defined
      changed_when: false
