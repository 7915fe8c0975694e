---
# Gives a join token to a new host, or to a client whose certificate has expired. The host joins when it starts.
- name: Stop here in check mode
  when: ansible_check_mode
  block:
    - name: Report the remaining steps
      ansible.builtin.debug:
        msg: "{{ inventory_hostname }} has no valid node certificate: it would join and start"
      changed_when: true
    - name: End check mode on this host
      ansible.builtin.meta: end_host

- name: Release the node name if the host has lost its disk
  rostra.rostra.rostra_node:
    address: "{{ rostra_api }}"
    token_file: "{{ rostra_token_file }}"
    name: "{{ rostra_node_name }}"
    state: absent
  delegate_to: "{{ rostra_operator_host }}"
  when: not rostra_keeps_node_key | default(false) | bool

- name: Stop the units until they have a join token # Ansible treats a unit that is waiting to restart as started
  ansible.builtin.command:
    argv: "{{ ['systemctl', 'stop'] + rostra_units }}"
  changed_when: false

- name: Remove the previous node key
  ansible.builtin.file:
    path: "{{ rostra_data_dir }}/tls"
    state: absent
  when: not rostra_keeps_node_key | default(false) | bool

- name: Create a join token for this host
  ansible.builtin.command:
    argv:
      - rostra
      - join-token
      - create
      - -format=json
      - -role={{ 'server' if rostra_is_server else 'client' }}
      - -node={{ rostra_node_name }}
      - -ttl=15m
      - -token-file={{ rostra_token_file }}
  environment:
    CONSUL_HTTP_ADDR: "{{ rostra_api }}"
  delegate_to: "{{ rostra_operator_host }}"
  register: rostra_join
  changed_when: true
  failed_when: false
  no_log: true

- name: Report a failure to create the join token
  ansible.builtin.assert:
    that: rostra_join.rc | default(1) == 0
    quiet: true
    fail_msg: "{{ rostra_operator_host }} could not create a join token: {{ rostra_join.stderr | default(rostra_join.msg) }}"

- name: Write the join token
  ansible.builtin.copy:
    dest: "{{ rostra_config_dir }}/first-start.json"
    content: "{{ {'join_token': (rostra_join.stdout | from_json).Token} | to_json }}"
    owner: root
    group: "{{ rostra_group }}"
    mode: "0640"
  no_log: true
  diff: false
