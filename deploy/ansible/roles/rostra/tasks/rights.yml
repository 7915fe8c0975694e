---
- name: List the services imported from Consul
  ansible.builtin.command:
    argv:
      - /usr/bin/python3
      - -c
      - |
        import json, os, sys
        there = os.path.exists(sys.argv[1])
        print(json.dumps([one["name"] for one in json.load(open(sys.argv[1]))["services"]] if there else []))
      - "{{ rostra_from_consul_file }}"
  register: rostra_taken_names
  changed_when: false
  check_mode: false

- name: Allow the agent to register only its host's services
  rostra.rostra.rostra_acl_token:
    address: "{{ rostra_api }}"
    token_file: "{{ rostra_token_file }}"
    node: "{{ rostra_node_name }}"
    service_identities: "{{ rostra_own_names + rostra_linked_names + rostra_taken_names.stdout | from_json }}"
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
