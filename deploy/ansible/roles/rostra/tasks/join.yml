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
          role: "{{ 'server' if rostra_is_server else 'client' }}"
          keeps_key: "{{ rostra_keeps_node_key | default(false) | bool }}"

    - name: Start with the join token
      rostra.rostra.rostra_start:
        installation: "{{ rostra_installation }}"
        host: "{{ inventory_hostname }}"
        units: "{{ rostra_units }}"
        join_token: "{{ rostra_answer.token }}"
        keeps_key: "{{ rostra_keeps_node_key | default(false) | bool }}"
      register: rostra_joined

  always:
    - name: Revoke the batch's join tokens
      rostra.rostra.rostra_nodes:
        address: "{{ rostra_api }}"
        token_file: "{{ rostra_token_file }}"
        data_dir: "{{ rostra_data_dir }}"
        step: revoke_join_tokens
        nodes: "{{ item[1] }}"
      loop: "{{ rostra_answers.results | default([]) | map(attribute='rostra_site_requests') | list }}"
      loop_control:
        label: "{{ item[0] }}"
      delegate_to: "{{ item[0] }}"
      run_once: true
      ignore_unreachable: true
      ignore_errors: true # they expire
