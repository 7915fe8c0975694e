---
# Each host that gets here makes the request `rostra_request`. One call per site handles them all, in the step `rostra_step`
# of the module rostra_nodes. A host fails if its request does, and otherwise finds the result in `rostra_answer`.
# To call it on a condition, use include_tasks: a task that runs once would apply its first host's condition to all.
- name: Begin a call to the servers # with the strategy `free`, each host runs this, and so makes its own call
  ansible.builtin.set_fact:
    rostra_call: "{{ inventory_hostname }} {{ now(utc=true).isoformat() }}"
  run_once: true

- name: Add this host's request
  ansible.builtin.set_fact:
    rostra_open_request: >-
      {{ {'call': rostra_call, 'server': rostra_asked_server | default(rostra_operator_host), 'name': rostra_node_name | string}
      | combine(rostra_request | default({})) }}

- name: Ask the servers to {{ rostra_step | replace('_', ' ') }}
  rostra.rostra.rostra_nodes:
    address: "{{ rostra_api }}"
    token_file: "{{ rostra_token_file }}"
    data_dir: "{{ rostra_data_dir }}"
    step: "{{ rostra_step }}"
    nodes: "{{ rostra_site_requests[1] }}"
  loop: >-
    {{ rostra_candidates | default(ansible_play_batch) | map('extract', hostvars) | map(attribute='rostra_open_request', default={'call': ''})
    | selectattr('call', 'eq', rostra_call) | groupby('server', case_sensitive=true) | map('list') | list }}
  loop_control:
    loop_var: rostra_site_requests
    label: "{{ rostra_site_requests[0] }}"
  delegate_to: "{{ rostra_site_requests[0] }}"
  run_once: true
  register: rostra_answers
  ignore_unreachable: true
  failed_when: false
  no_log: "{{ rostra_step == 'create_join_tokens' }}"

- name: Check the answer to {{ rostra_step | replace('_', ' ') }}
  ansible.builtin.assert:
    that: "'error' not in rostra_answer or rostra_may_fail | default(false)"
    quiet: true
    fail_msg: "{{ inventory_hostname }}: {{ rostra_answer.error | default('') }}"
