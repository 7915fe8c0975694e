---
- name: Wait until all servers are healthy
  ansible.builtin.include_tasks: healthy.yml

- name: List the passing checks
  rostra.rostra.rostra_health_info:
    address: "{{ rostra_api }}"
    token_file: "{{ rostra_token_file }}"
    node: "{{ rostra_node_name }}"
  delegate_to: "{{ rostra_operator_host }}"
  register: rostra_checks_now
