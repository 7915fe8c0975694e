---
# The agent gets a token with the same permissions. Then its previous tokens are deleted, also those of an interrupted run.
# The hosts with the same `rostra_batch` run this file together, so that the short-lived tokens do not expire.
- name: Read the node certificate
  ansible.builtin.command: # nothing else of the file: the agent's user could make it a link to a secret
    argv: [sed, -n, "/BEGIN CERTIFICATE/,/END CERTIFICATE/p", "{{ rostra_model.data_dir }}/tls/issued.pem"] # noqa: command-instead-of-module
  register: rostra_receiver
  changed_when: false
  check_mode: false

- name: Get the new agent token, and a short-lived token that may set it
  ansible.builtin.import_tasks: ask_servers.yml
  vars:
    rostra_step: replace_agent_tokens
    rostra_candidates: "{{ rostra_batch_hosts }}"
    rostra_request:
      certificate: "{{ rostra_receiver.stdout }}"

- name: Set the new agent token
  ansible.builtin.command:
    argv:
      - sh
      - -ec
      - >-
        rostra tls unseal -key="$1" "$0"; exec <"$0"; rm "$0"; read -r ROSTRA_HTTP_TOKEN; export ROSTRA_HTTP_TOKEN;
        unset ROSTRA_HTTP_TOKEN_FILE; rostra acl set-agent-token agent -
      - "{{ rostra_on_the_way }}"
      - "{{ rostra_model.data_dir }}/tls/node.key"
    stdin: "{{ rostra_answer.sealed | default('') }}"
  environment:
    CONSUL_HTTP_ADDR: "{{ rostra_api }}"
  changed_when: true

- name: Delete the previous and the short-lived token
  ansible.builtin.import_tasks: ask_servers.yml
  vars:
    rostra_step: retire_agent_tokens
    rostra_candidates: "{{ rostra_batch_hosts }}"
    rostra_request:
      obsolete: "{{ rostra_answer.obsolete | default([]) }}"
