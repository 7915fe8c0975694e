---
- name: Find the cluster
  ansible.builtin.include_tasks: operator.yml

- name: Upload the snapshot from the controller
  ansible.builtin.copy:
    src: "{{ [rostra_model.here, rostra_model.snapshot] | path_join }}"
    dest: "{{ rostra_model.backup_dir }}/"
    owner: root
    group: root
    mode: "0600"
    directory_mode: "0700"
  when: "'/' in rostra_model.snapshot and inventory_hostname == rostra_operator_host"

- name: Look for snapshots
  ansible.builtin.find:
    paths: "{{ rostra_model.backup_dir }}"
    patterns: "{{ (rostra_model.snapshot | basename) or 'rostra-*.snap' }}"
  register: rostra_found_snapshots

- name: Remember the newest one here
  ansible.builtin.set_fact:
    rostra_newest: "{{ rostra_found_snapshots.files | map(attribute='path') | sort | last | default('') }}"

- name: Choose the newest of all
  ansible.builtin.set_fact:
    rostra_file: "{{ rostra_by_host | sort | last }}"
    rostra_file_host: "{{ ansible_play_hosts[rostra_by_host.index(rostra_by_host | sort | last)] }}"
  vars:
    rostra_by_host: "{{ ansible_play_hosts | map('extract', hostvars, 'rostra_newest') | list }}"

- name: Require a snapshot
  ansible.builtin.assert:
    that: rostra_file | length > 0 or (ansible_check_mode and '/' in rostra_model.snapshot)
    quiet: true
    fail_msg: >-
      no server has {{ (rostra_model.snapshot | basename) or 'a snapshot' }} in {{ rostra_model.backup_dir }}: give one that is on the
      controller, as -e rostra_snapshot=./FILE
  run_once: true

- name: Explain that check mode cannot preview a file on the controller
  ansible.builtin.debug:
    msg: "{{ rostra_model.snapshot }} must be uploaded for a preview. Run without --check: that previews it, and restores nothing"
  run_once: true
  when: not rostra_file

- name: Restore it
  when: rostra_file and inventory_hostname == rostra_file_host
  environment:
    CONSUL_HTTP_ADDR: "{{ rostra_api }}"
  vars:
    rostra_restoring: [rostra, snapshot, restore, "-keep={{ rostra_model.restore_keep }}", "-token-file={{ rostra_model.token_file }}"]
    rostra_is_same: "{{ rostra_preview.stdout_lines | reject('match', 'Unchanged') | length == 0 }}"
    rostra_before: "{{ rostra_model.backup_dir }}/before-restore-{{ rostra_preview.end | regex_replace('[^0-9]', '') }}.snap"
  block:
    - name: Read which datacenter it is from
      ansible.builtin.command:
        argv: [rostra, snapshot, inspect, "{{ rostra_file }}"]
      register: rostra_inspected
      changed_when: false
      check_mode: false
      when: rostra_model.has_sites

    - name: Refuse a snapshot of another site
      ansible.builtin.assert:
        that: rostra_inspected.stdout is search('(?m)^ *Cluster .* [(]' ~ (rostra_model.datacenter | regex_escape) ~ '[)]$')
        quiet: true
        fail_msg: >-
          {{ rostra_file }} is a snapshot of another datacenter than {{ rostra_model.datacenter }}. Name one of {{ rostra_model.datacenter }}
          with -e rostra_snapshot, and do not share rostra_backup_dir between sites
      when: rostra_model.has_sites

    - name: Verify it, and compare it with the current state
      ansible.builtin.command:
        argv: "{{ rostra_restoring + ['-preview', rostra_file] }}"
      register: rostra_preview
      changed_when: false
      check_mode: false

    - name: Show what would change
      ansible.builtin.debug:
        msg: "{{ [inventory_hostname ~ ':' ~ rostra_file] + rostra_preview.stdout_lines }}"

    - name: Explain how to restore it
      ansible.builtin.debug:
        msg: Nothing was restored. To replace the current state with this snapshot, run the play again with -e rostra_restore=yes
      when: not rostra_model.restore

    - name: Replace the current state
      when: rostra_model.restore and not ansible_check_mode and not rostra_is_same
      block:
        - name: Refuse to undo revocations
          ansible.builtin.assert:
            that: rostra_model.restore_force or 'acl' in rostra_model.restore_keep or 'needs -force' not in rostra_preview.stderr
            quiet: true
            fail_msg: >-
              Nothing was restored, because this snapshot could undo revocations. Keep the current tokens and policies with
              -e rostra_restore_keep=acl, or restore them too with -e rostra_restore_force=true

        - name: Save the current state
          ansible.builtin.command:
            argv: [rostra, snapshot, save, "-token-file={{ rostra_model.token_file }}", "{{ rostra_before }}"]
          changed_when: true

        - name: Restore
          ansible.builtin.command:
            argv: "{{ rostra_restoring + (['-force'] if 'needs -force' in rostra_preview.stderr else []) + [rostra_file] }}"
          changed_when: true

        - name: Say how to undo it
          ansible.builtin.debug:
            msg: >-
              Restored. The previous state is in {{ inventory_hostname }}:{{ rostra_before }}, and
              -e rostra_snapshot={{ rostra_before | basename }} brings it back
