---
# The agent gets a token with the same rights; then the former one goes, and any that a run left which broke off.
- name: Create the new agent token on the operator host
  delegate_to: "{{ rostra_operator_host }}"
  module_defaults: &cluster
    group/rostra.rostra.rostra:
      address: "{{ rostra_api }}"
      token_file: "{{ rostra_token_file }}"
  block:
    - name: Find the current agent token
      rostra.rostra.rostra_acl_token:
        node: "{{ rostra_node_name }}"
      register: rostra_former

    - name: Create a temporary policy for changing this agent's token
      rostra.rostra.rostra_acl_policy:
        name: "{{ rostra_rotates }}"
        rules: 'agent "{{ rostra_node_name }}" { policy = "write" }'

    - name: Remove secrets left by an interrupted run
      ansible.builtin.file: &forget
        path: "{{ rostra_on_the_way }}"
        state: absent

    - name: Create a short-lived token with that policy
      rostra.rostra.rostra_acl_token:
        accessor_id: "{{ lookup('ansible.builtin.password', '/dev/null', length=64) | to_uuid }}"
        description: "rotates the agent token of {{ rostra_node_name }}"
        policies: ["{{ rostra_rotates }}"]
        expiration_ttl: 5m
        secret_file: "{{ rostra_on_the_way }}"
      register: rostra_rotating

    - name: Create the new agent token # its secret is the second line of the file
      ansible.builtin.command:
        argv:
          - sh
          - -c
          - rostra acl token clone -id="$0" -token-file="$1" | sed -n 's/^SecretID. *//p' | grep . >>"$2"
          - "{{ rostra_former.accessor_ids | first }}"
          - "{{ rostra_token_file }}"
          - "{{ rostra_on_the_way }}"
      environment: &here
        CONSUL_HTTP_ADDR: "{{ rostra_api }}"
      changed_when: true

- name: Send both tokens to the agent's host
  ansible.builtin.include_tasks: hand_over.yml
  vars:
    rostra_handed: {from: "{{ rostra_operator_host }}", file: "{{ rostra_on_the_way }}", to: "{{ inventory_hostname }}", as: "{{ rostra_on_the_way }}"}

- name: Set the new agent token
  ansible.builtin.command:
    argv:
      - sh
      - -ec
      - >-
        exec <"$0"; rm "$0"; read -r ROSTRA_HTTP_TOKEN; export ROSTRA_HTTP_TOKEN; unset ROSTRA_HTTP_TOKEN_FILE;
        rostra acl set-agent-token agent -
      - "{{ rostra_on_the_way }}"
  environment: *here
  changed_when: true

- name: Remove the copy from the operator host
  ansible.builtin.file: *forget
  delegate_to: "{{ rostra_operator_host }}"

- name: Delete the temporary policy
  rostra.rostra.rostra_acl_policy:
    name: "{{ rostra_rotates }}"
    state: absent
  delegate_to: "{{ rostra_operator_host }}"
  module_defaults: *cluster

- name: Delete the previous and the temporary token
  rostra.rostra.rostra_acl_token:
    accessor_id: "{{ item }}"
    state: absent
  loop: "{{ rostra_former.accessor_ids + rostra_rotating.accessor_ids }}"
  delegate_to: "{{ rostra_operator_host }}"
  module_defaults: *cluster
