---
# Gives a cluster without a recovery key one, and moves it to the controller. The key stays on the server until the
# controller has it, so the next run completes an interrupted one.
- name: Read the status of the recovery key
  ansible.builtin.command:
    argv: [rostra, recovery-key, status, -format=json, "-token-file={{ rostra_model.token_file }}"]
  environment: &api
    CONSUL_HTTP_ADDR: "{{ rostra_api }}"
  register: rostra_key_status
  changed_when: false
  failed_when: false # a later task warns; in check mode, Rostra may not be installed
  check_mode: false

- name: Create the recovery key
  ansible.builtin.command:
    argv:
      - sh
      - -ec
      - rm -f "$0"; rostra recovery-key create -replace -format=json -token-file="$1" "$0"
      - "{{ rostra_new_recovery_key }}"
      - "{{ rostra_model.token_file }}"
  environment: *api
  register: rostra_key_created
  when:
    - rostra_key_status.rc | default(1) == 0
    - rostra_model.replace_recovery_key or not (rostra_key_status.stdout | from_json).ID
  changed_when: true

- name: Warn that the cluster has no recovery key
  ansible.builtin.debug:
    msg: >-
      No recovery key was created, so the cluster may not be recoverable from a snapshot. Run this play again once
      `rostra recovery-key status` works. {{ rostra_key_status.stderr | default('') }}
  when: not ansible_check_mode and rostra_key_status.rc | default(1) != 0

- name: See whether a key is waiting to be fetched
  ansible.builtin.stat:
    path: "{{ rostra_new_recovery_key }}"
    get_checksum: false
  register: rostra_key_waiting

- name: Choose its directory on the controller
  rostra.rostra.rostra_inventory:
    step: place_key
  register: rostra_key_place

- name: Say that the recovery key stays on the server
  ansible.builtin.debug:
    msg: >-
      The recovery key is only in {{ rostra_new_recovery_key }} on {{ inventory_hostname }}, because {{ rostra_key_place.obstacle }}.
      You need it if all servers are lost. Move it to a safe place, or set rostra_recovery_key_dir to a directory that lasts.
  when: rostra_key_waiting.stat.exists and rostra_key_place.obstacle | length > 0

- name: Move the recovery key to the controller
  when: rostra_key_waiting.stat.exists and not rostra_key_place.obstacle and rostra_key_id | length > 0 and not ansible_check_mode
  vars:
    rostra_key_id: >-
      {{ ((rostra_key_created.stdout | default('', true) or rostra_key_status.stdout | default('{}', true)) | from_json).ID | default('') }}
    rostra_key_dir: "{{ rostra_key_place.directory }}"
    rostra_key_copy: "{{ rostra_key_dir }}/rostra-recovery-{{ rostra_key_id }}.key"
  block:
    - name: Read the key
      ansible.builtin.slurp:
        src: "{{ rostra_new_recovery_key }}"
      register: rostra_key_content
      no_log: true

    - name: Create its directory on the controller
      ansible.builtin.command:
        argv: [mkdir, -p, -m, "0700", "{{ rostra_key_dir }}"]
        creates: "{{ rostra_key_dir }}"
      delegate_to: localhost
      become: false
      vars: {ansible_become: false} # an inventory variable would override the keyword

    - name: Save it on the controller
      ansible.builtin.copy:
        dest: "{{ rostra_key_copy }}"
        content: "{{ rostra_key_content.content | b64decode }}"
        mode: "0600"
        force: false
      delegate_to: localhost
      become: false
      vars: {ansible_become: false} # an inventory variable would override the keyword
      no_log: true
      diff: false

    - name: Remove it from the server
      ansible.builtin.file:
        path: "{{ rostra_new_recovery_key }}"
        state: absent

    - name: Say where the recovery key is
      ansible.builtin.debug:
        msg: >-
          The recovery key is in {{ rostra_key_copy }}, and nowhere else. Keep it safe and out of version control: if all servers
          are lost, you need this key and a snapshot saved from now on to rebuild the cluster.
