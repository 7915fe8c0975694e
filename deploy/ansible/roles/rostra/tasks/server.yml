---
- name: Read the variables again # this role may have other parameters
  ansible.builtin.include_tasks: model.yml
  when: rostra_is_prepared is defined

- name: Prepare the host
  ansible.builtin.include_tasks: main.yml
  when: rostra_is_prepared is not defined

- name: Find the servers that belong to a cluster
  ansible.builtin.include_tasks: members.yml

- name: Refuse to bootstrap while a server is unreachable
  ansible.builtin.assert:
    that: rostra_members | length > 0 or rostra_unreachable_servers | length == 0
    quiet: true
    fail_msg: >-
      {{ rostra_unreachable_servers | join(', ') }} cannot be reached, and
      may belong to a cluster. A new cluster is bootstrapped only if all of rostra_servers are reachable

- name: Refuse to bootstrap a second cluster
  ansible.builtin.assert:
    that: not rostra_members or rostra_operator_host in rostra_members
    quiet: true
    fail_msg: >-
      {{ rostra_operator_host }} belongs to no cluster, but {{ rostra_members | join(', ') }} do. To rejoin it,
      use one of those as the operator host: -e rostra_operator_host={{ rostra_members | first | default('') }}

- name: Bootstrap the cluster
  ansible.builtin.include_tasks: found.yml
  when: not rostra_members and inventory_hostname == rostra_operator_host

- name: Follow the primary datacenter
  ansible.builtin.include_tasks: follow.yml
  when: rostra_model.is_follower and inventory_hostname == rostra_operator_host

- name: Create the management token and this host's agent token
  rostra.rostra.rostra_acl_bootstrap:
    address: "{{ rostra_api }}"
    token_file: "{{ rostra_model.token_file }}"
  when: inventory_hostname == rostra_operator_host

- name: Join the cluster
  ansible.builtin.include_tasks: "{{ 'would_join.yml' if ansible_check_mode else 'join.yml' }}"
  when: inventory_hostname not in rostra_members + [rostra_operator_host]

- name: Start the server and its agent
  ansible.builtin.import_tasks: run.yml
  when: inventory_hostname in rostra_members + [rostra_operator_host]

- name: Check for the management token
  ansible.builtin.stat:
    path: "{{ rostra_model.token_file }}"
    checksum_algorithm: sha256
  delegate_to: "{{ item }}"
  loop: "{{ [inventory_hostname, rostra_operator_host] | unique }}"
  register: rostra_token

- name: Create the directory for the management token
  ansible.builtin.file:
    path: "{{ rostra_model.token_file | dirname }}"
    state: directory
    owner: root
    group: root
    mode: "0700"
  when: not rostra_token.results[0].stat.exists

- name: Copy the management token to this server
  ansible.builtin.include_tasks: hand_over.yml
  vars:
    rostra_handed:
      from: "{{ rostra_operator_host }}"
      file: "{{ rostra_model.token_file }}"
      to: "{{ inventory_hostname }}"
      as: "{{ rostra_model.token_file }}"
  when: rostra_token.results | map(attribute='stat.checksum', default='') | unique | length > 1

- name: Wait until all servers are healthy
  ansible.builtin.include_tasks: healthy.yml
  vars:
    rostra_excused_nodes: >- # a new server needs all others
      {{ rostra_unreachable_servers | map('extract', rostra_fleet.node_names) | list if inventory_hostname in rostra_members else [] }}

- name: Allow the agent to register its services
  ansible.builtin.include_tasks: rights.yml
