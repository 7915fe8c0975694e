---
- name: List the services imported from Consul
  ansible.builtin.command:
    argv:
      - "{{ rostra_own_python }}"
      - -IBc
      - |
        import json, os, sys
        there = os.path.exists(sys.argv[1])
        print(json.dumps([one["name"] for one in json.load(open(sys.argv[1]))["services"]] if there else []))
      - "{{ rostra_from_consul_file }}"
  register: rostra_taken_names
  changed_when: false
  check_mode: false

- name: Grant or withdraw the permissions of a mesh gateway
  delegate_to: "{{ rostra_operator_host }}"
  module_defaults:
    group/rostra.rostra.rostra:
      address: "{{ rostra_api }}"
      token_file: "{{ rostra_token_file }}"
  block:
    - name: Create the policy of mesh gateways
      rostra.rostra.rostra_acl_policy:
        name: rostra-mesh-gateway
        rules: 'mesh = "write" node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
      throttle: 1 # the hosts share it
      when: rostra_mesh_gateway | bool

    - name: Create or delete the role of this host's mesh gateway
      rostra.rostra.rostra_acl_role:
        name: "{{ rostra_gateway_role }}"
        policies: [rostra-mesh-gateway]
        state: "{{ 'present' if rostra_mesh_gateway | bool else 'absent' }}"

- name: Allow the agent to register only its host's services
  rostra.rostra.rostra_acl_token:
    address: "{{ rostra_api }}"
    token_file: "{{ rostra_token_file }}"
    node: "{{ rostra_node_name }}"
    service_identities: "{{ rostra_own_names + rostra_linked_names + rostra_taken_names.stdout | from_json }}"
    roles: "{{ [rostra_gateway_role] if rostra_mesh_gateway | bool else omit }}"
  vars:
    rostra_own_names: "{{ rostra_all_services | map(attribute='name') | list }}"
    # A terminating gateway shows the leaf of each service for which it stands.
    rostra_linked_names: >-
      {{ rostra_config_entries | selectattr('Services', 'defined') | selectattr('Kind', 'eq', 'terminating-gateway')
      | selectattr('Name', 'in', rostra_own_names) | map(attribute='Services') | flatten | map(attribute='Name')
      | reject('eq', '*') | list }}
  delegate_to: "{{ rostra_operator_host }}"
  register: rostra_rights

- name: Register the services now # the agent would otherwise retry within 15 s
  ansible.builtin.command:
    cmd: systemctl reload rostra.service # noqa: command-instead-of-module
  changed_when: false
  when: rostra_rights is changed and not ansible_check_mode
