---
# Joins new hosts, and clients whose certificate has expired. The hosts with the same `rostra_batch` run this file together,
# and before the next batch, so the plays stay within the cluster's limit on join tokens.
- name: Join with a join token
  block:
    - name: Get a join token
      ansible.builtin.import_tasks: ask_servers.yml
      vars:
        rostra_step: create_join_tokens
        rostra_candidates: "{{ rostra_batch_hosts }}"
        rostra_request:
          role: "{{ 'server' if rostra_model.is_server else 'client' }}"
          keeps_key: "{{ rostra_keeps_node_key | default(false) | bool }}"

    - name: Start with the join token
      rostra.rostra.rostra_start:
        installation: "{{ rostra_model.installation }}"
        host: "{{ inventory_hostname }}"
        units: "{{ rostra_model.units }}"
        join_token: "{{ rostra_answer.token }}"
        keeps_key: "{{ rostra_keeps_node_key | default(false) | bool }}"
      register: rostra_joined

  always:
    - name: Revoke the join token
      ansible.builtin.import_tasks: ask_servers.yml
      vars:
        rostra_step: revoke_join_tokens
        rostra_candidates: "{{ rostra_batch_hosts }}"
        rostra_may_fail: true # it expires
