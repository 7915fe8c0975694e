---
# One call for each host. The public roles use this, because a user's play may run them on each host at another time.
- name: Record this host's request
  ansible.builtin.set_fact:
    rostra_open_request: "{{ rostra_own_request | combine({'call': ''}) }}"

- name: Ask the servers to {{ rostra_step | replace('_', ' ') }}
  rostra.rostra.rostra_nodes:
    address: "{{ rostra_api }}"
    token_file: "{{ rostra_model.token_file }}"
    data_dir: "{{ rostra_model.data_dir }}"
    step: "{{ rostra_step }}"
    nodes: "{{ rostra_site_requests[1] }}"
  loop: "{{ [[rostra_open_request.server, [rostra_open_request]]] }}"
  loop_control:
    loop_var: rostra_site_requests
    label: "{{ rostra_site_requests[0] }}"
  delegate_to: "{{ rostra_site_requests[0] }}"
  register: rostra_answers
  failed_when: false
  no_log: "{{ rostra_step == 'create_join_tokens' }}"
  ignore_unreachable: true
  throttle: 5 # by default, sshd refuses more than 10 sessions
