---
# The next one is in a file beside the present one, until all other servers have it. Its accessor ID follows from the
# present one: the next run can therefore resume an interrupted one. All sites share the token, and the primary owns it.
- name: Require all servers to take part
  ansible.builtin.assert:
    that: groups['rostra_servers'] | difference(ansible_play_hosts) | length == 0
    quiet: true
    fail_msg: >-
      {{ groups['rostra_servers'] | difference(ansible_play_hosts) | join(', ') }} are not part of this run, and would not get the
      new management token: bring them back, and do not use --limit

- name: Identify the current management token
  ansible.builtin.command:
    argv: [sh, -c, 'rostra acl token read -self -token-file="$0" | grep ^AccessorID', "{{ rostra_model.token_file }}"]
  environment:
    CONSUL_HTTP_ADDR: "{{ rostra_api }}"
  delegate_to: "{{ rostra_primary_host }}"
  run_once: true
  register: rostra_present
  changed_when: false
  check_mode: false

- name: Create the new management token
  rostra.rostra.rostra_acl_token:
    address: "{{ rostra_api }}"
    token_file: "{{ rostra_model.token_file }}"
    accessor_id: "{{ rostra_present.stdout | split | last | to_uuid }}"
    description: "{{ rostra_management_purpose }} {{ rostra_present.stdout | split | last }}"
    policies: [global-management]
    secret_file: "{{ rostra_model.token_file }}.next"
  delegate_to: "{{ rostra_primary_host }}"
  run_once: true
  register: rostra_next

- name: Switch to the new token
  when: not ansible_check_mode
  block:
    - name: Wait until every site has replicated the new token
      ansible.builtin.command:
        argv: [sh, -c, 'rostra acl token list -token-file="$0" | grep -q "$1"', "{{ rostra_model.token_file }}", "{{ rostra_next.accessor_ids | first }}"]
      environment:
        CONSUL_HTTP_ADDR: "{{ rostra_api }}"
      register: rostra_replicated
      until: rostra_replicated.rc == 0
      retries: 30
      delay: 1
      changed_when: false
      when: rostra_model.is_follower

    - name: Copy the new token to the other servers
      ansible.builtin.include_tasks: hand_over.yml
      vars:
        rostra_handed:
          from: "{{ rostra_primary_host }}"
          file: "{{ rostra_model.token_file }}.next"
          to: "{{ inventory_hostname }}"
          as: "{{ rostra_model.token_file }}"
      when: inventory_hostname != rostra_primary_host

    - name: Activate the new token
      ansible.builtin.command:
        argv: [mv, "{{ rostra_model.token_file }}.next", "{{ rostra_model.token_file }}"]
      delegate_to: "{{ rostra_primary_host }}"
      run_once: true
      changed_when: true

    - name: Find the previous management tokens
      ansible.builtin.command:
        argv: [rostra, acl, token, list, -format=json, "-token-file={{ rostra_model.token_file }}"]
      environment:
        CONSUL_HTTP_ADDR: "{{ rostra_api }}"
      delegate_to: "{{ rostra_primary_host }}"
      run_once: true
      register: rostra_tokens
      changed_when: false

    - name: Delete the previous management tokens # including the one that an interrupted run left, which the description names
      rostra.rostra.rostra_acl_token:
        address: "{{ rostra_api }}"
        token_file: "{{ rostra_model.token_file }}"
        accessor_id: "{{ item }}"
        state: absent
      loop: >-
        {{ (rostra_ours | map(attribute='AccessorID') | list + rostra_ours | map(attribute='Description') | map('split') | map('last') | list)
        | intersect(rostra_all | map(attribute='AccessorID')) | difference(rostra_next.accessor_ids) }}
      vars:
        rostra_all: "{{ rostra_tokens.stdout | from_json }}"
        rostra_ours: "{{ rostra_all | selectattr('Description', 'match', rostra_management_purpose) | list }}"
      delegate_to: "{{ rostra_primary_host }}"
      run_once: true
