---
# Of a host that belongs to no cluster yet: it joins when it is started.
- name: End a check here
  when: ansible_check_mode
  block:
    - name: Say what would follow
      ansible.builtin.debug:
        msg: "{{ inventory_hostname }} belongs to no cluster: it would join and start"
      changed_when: true
    - name: End the check of this host
      ansible.builtin.meta: end_host

- name: Free the name of a host that has lost its disk
  rostra.rostra.rostra_node:
    address: "{{ rostra_api }}"
    token_file: "{{ rostra_token_file }}"
    name: "{{ rostra_node_name }}"
    state: absent
  delegate_to: "{{ rostra_operator_host }}"

- name: End its attempts to start without a token # Ansible takes a unit that waits for its next one for started
  ansible.builtin.command:
    argv: "{{ ['systemctl', 'stop'] + rostra_units }}"
  changed_when: false

- name: Take no former key along, which counts no more
  ansible.builtin.file:
    path: "{{ rostra_data_dir }}/tls"
    state: absent

- name: Make a join token for this host alone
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

- name: Say why there is none
  ansible.builtin.assert:
    that: rostra_join.rc | default(1) == 0
    quiet: true
    fail_msg: "{{ rostra_operator_host }} made no join token: {{ rostra_join.stderr | default(rostra_join.msg) }}"

- name: Give it to the host
  ansible.builtin.copy:
    dest: "{{ rostra_config_dir }}/first-start.json"
    content: "{{ {'join_token': (rostra_join.stdout | from_json).Token} | to_json }}"
    owner: root
    group: "{{ rostra_group }}"
    mode: "0640"
  no_log: true
  diff: false
