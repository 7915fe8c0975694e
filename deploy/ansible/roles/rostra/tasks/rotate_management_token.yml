---
# The next one is in a file beside the present one, until all other servers have it. Its accessor ID follows from the
# present one: a run that broke off is gone on with by the next.
- name: Refuse to leave a server with a token that counts no more
  ansible.builtin.assert:
    that: groups['rostra_servers'] | difference(ansible_play_hosts) | length == 0
    quiet: true
    fail_msg: >-
      {{ groups['rostra_servers'] | difference(ansible_play_hosts) | join(', ') }} take no part in this run, and would not get the
      next token that may do everything: bring them back, and leave out --limit

- name: See which one it is
  ansible.builtin.command:
    argv: [sh, -c, 'rostra acl token read -self -token-file="$0" | grep ^AccessorID', "{{ rostra_token_file }}"]
  environment:
    CONSUL_HTTP_ADDR: "{{ rostra_api }}"
  delegate_to: "{{ rostra_operator_host }}"
  run_once: true
  register: rostra_present
  changed_when: false
  check_mode: false

- name: Make the next one
  rostra.rostra.rostra_acl_token:
    address: "{{ rostra_api }}"
    token_file: "{{ rostra_token_file }}"
    accessor_id: "{{ rostra_present.stdout | split | last | to_uuid }}"
    description: "{{ rostra_management_purpose }} {{ rostra_present.stdout | split | last }}"
    policies: [global-management]
    secret_file: "{{ rostra_token_file }}.next"
  delegate_to: "{{ rostra_operator_host }}"
  run_once: true
  register: rostra_next

- name: Exchange it
  when: not ansible_check_mode
  block:
    - name: Give it to the other servers
      ansible.builtin.include_tasks: hand_over.yml
      vars:
        rostra_handed: {from: "{{ rostra_operator_host }}", file: "{{ rostra_token_file }}.next", to: "{{ inventory_hostname }}", as: "{{ rostra_token_file }}"}
      when: inventory_hostname != rostra_operator_host

    - name: Take it into use
      ansible.builtin.command:
        argv: [mv, "{{ rostra_token_file }}.next", "{{ rostra_token_file }}"]
      delegate_to: "{{ rostra_operator_host }}"
      run_once: true
      changed_when: true

    - name: Find the former ones
      ansible.builtin.command:
        argv: [rostra, acl, token, list, -format=json, "-token-file={{ rostra_token_file }}"]
      environment:
        CONSUL_HTTP_ADDR: "{{ rostra_api }}"
      delegate_to: "{{ rostra_operator_host }}"
      run_once: true
      register: rostra_tokens
      changed_when: false

    - name: Delete them # a run that broke off has left the one that its description names
      rostra.rostra.rostra_acl_token:
        address: "{{ rostra_api }}"
        token_file: "{{ rostra_token_file }}"
        accessor_id: "{{ item }}"
        state: absent
      loop: >-
        {{ (rostra_ours | map(attribute='AccessorID') | list + rostra_ours | map(attribute='Description') | map('split') | map('last') | list)
        | intersect(rostra_all | map(attribute='AccessorID')) | difference(rostra_next.accessor_ids) }}
      vars:
        rostra_all: "{{ rostra_tokens.stdout | from_json }}"
        rostra_ours: "{{ rostra_all | selectattr('Description', 'match', rostra_management_purpose) | list }}"
      delegate_to: "{{ rostra_operator_host }}"
      run_once: true
