---
# A token for one purpose on this host, with the rights of one policy. `rostra_wanted`: its policy, rules and file. The
# secret is in the file before the cluster knows it. So the next run repairs one that broke off, and a token that a
# restored snapshot has not.
- name: See whether the host has the token's file
  ansible.builtin.stat:
    path: "{{ rostra_wanted.file }}"
    get_checksum: false
  register: rostra_wanted_file

- name: Discard the current token # also if its secret was lost with the host's disk
  when: rostra_renews_tokens | default(false) or not rostra_wanted_file.stat.exists
  block:
    - name: Delete the token
      rostra.rostra.rostra_acl_token:
        address: "{{ rostra_api }}"
        token_file: "{{ rostra_token_file }}"
        description: "{{ rostra_purpose }}"
        state: absent
      delegate_to: "{{ rostra_operator_host }}"

    - name: Remove the token file
      ansible.builtin.file:
        path: "{{ rostra_wanted.file }}"
        state: absent

- name: Generate the token's secret
  ansible.builtin.command:
    argv:
      - sh
      - -ec
      - umask 077; rm -f "$0.new"; set -C; head -c 36 /proc/sys/kernel/random/uuid >"$0.new"; chown -h "$1" "$0.new"; mv "$0.new" "$0"
      - "{{ rostra_wanted.file }}"
      - "{{ rostra_wanted.owner | default('root') }}:{{ rostra_wanted.group | default('root') }}"
    creates: "{{ rostra_wanted.file }}"

- name: Create the token in the cluster
  module_defaults:
    group/rostra.rostra.rostra:
      address: "{{ rostra_api }}"
      token_file: "{{ rostra_token_file }}"
  block:
    - name: Send the secret to the operator host
      ansible.builtin.include_tasks: hand_over.yml
      vars:
        rostra_handed: {from: "{{ inventory_hostname }}", file: "{{ rostra_wanted.file }}", to: "{{ rostra_operator_host }}", as: "{{ rostra_on_the_way }}"}
      when: not ansible_check_mode

    - name: Create the policy
      rostra.rostra.rostra_acl_policy:
        name: "{{ rostra_wanted.policy }}"
        rules: "{{ rostra_wanted.rules }}"
      delegate_to: "{{ rostra_operator_host }}"
      throttle: 1 # the hosts share it

    - name: Create the token
      rostra.rostra.rostra_acl_token:
        description: "{{ rostra_purpose }}"
        policies: ["{{ rostra_wanted.policy }}"]
        secret_file: "{{ omit if ansible_check_mode else rostra_on_the_way }}"
      delegate_to: "{{ rostra_operator_host }}"

  always:
    - name: Remove the copy from the operator host
      ansible.builtin.file:
        path: "{{ rostra_on_the_way }}"
        state: absent
      delegate_to: "{{ rostra_operator_host }}"
      changed_when: false
