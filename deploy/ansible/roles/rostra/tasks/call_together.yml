---
# One call per site, for all hosts that get here. Without ignore_errors, an unreachable server would fail the hosts of all sites.
- name: Begin a call to the servers
  ansible.builtin.set_fact:
    rostra_call: "{{ now(utc=true).isoformat() }}"
  run_once: true

- name: Add this host's request
  ansible.builtin.set_fact:
    rostra_open_request: "{{ rostra_own_request | combine({'call': rostra_call}) }}"

- name: Ask the servers to {{ rostra_step | replace('_', ' ') }}
  rostra.rostra.rostra_nodes:
    address: "{{ rostra_api }}"
    token_file: "{{ rostra_model.token_file }}"
    data_dir: "{{ rostra_model.data_dir }}"
    step: "{{ rostra_step }}"
    nodes: "{{ rostra_site_requests[1] }}"
  loop: >-
    {{ rostra_candidates | default(ansible_play_batch) | map('extract', hostvars) | map(attribute='rostra_open_request', default={'call': ''})
    | selectattr('call', 'eq', rostra_call) | rostra.rostra.rostra_requests }}
  loop_control:
    loop_var: rostra_site_requests
    label: "{{ rostra_site_requests[0] }}"
  delegate_to: "{{ rostra_site_requests[0] }}"
  register: rostra_answers
  failed_when: false
  no_log: "{{ rostra_step == 'create_join_tokens' }}"
  ignore_unreachable: true
  ignore_errors: true # noqa: ignore-errors
  run_once: true
