---
# A token for one purpose on this host, with the permissions of one policy. `rostra_wanted` has its policy, rules and file.
# The secret is in the file before the cluster knows it, so the next run repairs an interrupted one, and a restore that lost the token.
- name: Get the certificate of the server that creates the token
  ansible.builtin.import_tasks: ask_servers.yml
  vars:
    rostra_step: read_certificate

- name: Keep the token's secret in its file
  rostra.rostra.rostra_token_file:
    path: "{{ rostra_wanted.file }}"
    owner: "{{ rostra_wanted.owner | default('root') }}"
    group: "{{ rostra_wanted.group | default('root') }}"
    renew: "{{ rostra_renews_tokens | default(false) }}"
    address: "{{ rostra_api }}"
    receiver: "{{ rostra_answer.certificate }}"
  register: rostra_wanted_file

- name: Create the token in the cluster
  ansible.builtin.import_tasks: ask_servers.yml
  vars:
    rostra_step: ensure_host_tokens
    rostra_request:
      description: "{{ rostra_purpose }}"
      policy: "{{ rostra_wanted.policy }}"
      rules: "{{ rostra_wanted.rules }}"
      file: "{{ rostra_wanted.file }}"
      accessor_id: "{{ rostra_wanted_file.accessor_id }}"
      sealed: "{{ rostra_wanted_file.sealed }}"
