---
- name: Prepare the host
  ansible.builtin.include_tasks: main.yml
  when: rostra_is_prepared is not defined

- name: See which servers belong to a cluster
  ansible.builtin.include_tasks: members.yml

- name: Refuse to found a cluster where there may be one
  ansible.builtin.assert:
    that: rostra_members | length > 0 or rostra_states.results | rejectattr('stat', 'defined') | length == 0
    quiet: true
    fail_msg: >-
      {{ rostra_states.results | rejectattr('stat', 'defined') | map(attribute='item') | join(', ') }} cannot be reached, and
      may belong to a cluster: a new one is founded only while all of rostra_servers answer

- name: Refuse to found a second cluster
  ansible.builtin.assert:
    that: not rostra_members or rostra_operator_host in rostra_members
    quiet: true
    fail_msg: >-
      {{ rostra_operator_host }} belongs to no cluster, but {{ rostra_members | join(', ') }} do. To let it in again,
      make tokens at one of those: -e rostra_operator_host={{ rostra_members | first | default('') }}

- name: Found the cluster
  ansible.builtin.include_tasks: found.yml
  when: not rostra_members and inventory_hostname == rostra_operator_host

- name: Make the first token, and that of this host's agent
  rostra.rostra.rostra_acl_bootstrap:
    address: "{{ rostra_api }}"
    token_file: "{{ rostra_token_file }}"
  when: inventory_hostname == rostra_operator_host

- name: Join the cluster
  ansible.builtin.include_tasks: join.yml
  when: inventory_hostname not in rostra_members + [rostra_operator_host]

- name: Run the server and its agent
  ansible.builtin.include_tasks: run.yml

- name: See whether it has the token that may do everything
  ansible.builtin.stat:
    path: "{{ rostra_token_file }}"
    checksum_algorithm: sha256
  delegate_to: "{{ item }}"
  loop: "{{ [inventory_hostname, rostra_operator_host] | unique }}"
  register: rostra_token

- name: Make a place for it
  ansible.builtin.file:
    path: "{{ rostra_token_file | dirname }}"
    state: directory
    owner: root
    group: root
    mode: "0700"
  when: not rostra_token.results[0].stat.exists

- name: Keep it on every server, for root
  ansible.builtin.include_tasks: hand_over.yml
  vars:
    rostra_handed: {from: "{{ rostra_operator_host }}", file: "{{ rostra_token_file }}", to: "{{ inventory_hostname }}", as: "{{ rostra_token_file }}"}
  when: rostra_token.results | map(attribute='stat.checksum', default='') | unique | length > 1

- name: Wait until all servers are healthy
  ansible.builtin.include_tasks: healthy.yml

- name: Let it register its services
  ansible.builtin.include_tasks: rights.yml
