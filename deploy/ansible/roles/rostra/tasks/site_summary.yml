---
- name: List the members of each site
  rostra.rostra.rostra_nodes:
    address: "{{ rostra_api }}"
    token_file: "{{ rostra_token_file }}"
    data_dir: "{{ rostra_data_dir }}"
    step: list_members
    nodes: [{name: any}]
  loop: "{{ rostra_play_operators }}"
  delegate_to: "{{ item }}"
  run_once: true
  register: rostra_listed_members
  ignore_unreachable: true
  # A task that runs once needs this too, or an unreachable server fails all hosts.
  ignore_errors: true # noqa: ignore-errors
  failed_when: false

- name: Name the members that the inventory lacks
  ansible.builtin.debug:
    msg: >-
      These members are not in the inventory: {{ rostra_strangers | join(', ') }}. To remove one, add it again and run the play
      rostra.rostra.destroy, or run `rostra operator node revoke NODE` on a server
  run_once: true
  vars:
    rostra_strangers: >-
      {{ rostra_listed_members.results | selectattr('nodes', 'defined') | map(attribute='nodes.any.members') | flatten
      | difference(rostra_fleet.node_names.values() | list) | sort }}
  when: rostra_strangers | length > 0

- name: Report that the cluster-wide configuration was left out
  ansible.builtin.debug:
    msg: >-
      The cluster-wide configuration, such as intentions, was not applied{{ ' in ' ~ rostra_sites_left_out | join(', ') if rostra_has_sites else '' }}:
      run with --limit rostra_servers
  run_once: true
  vars:
    rostra_sites_left_out: >-
      {{ (rostra_play_sites + ([rostra_primary_datacenter] if rostra_has_sites else [])) | difference(groups['rostra_servers']
      | select('in', ansible_play_hosts) | map('extract', hostvars) | map(attribute='rostra_datacenter', default='dc1') | list) | sort }}
  when: rostra_sites_left_out | length > 0

- name: Name the hosts that were skipped
  ansible.builtin.import_tasks: summary.yml
