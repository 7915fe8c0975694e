---
# Restart a host, and fail unless the servers are healthy and the checks in `rostra_before.passing` pass again.
- name: Restart the server
  ansible.builtin.systemd_service:
    name: rostra-server.service
    state: restarted
    daemon_reload: true
  when: rostra_is_server

- name: Wait for the server # the agent may be holding requests for it, which a restart would drop
  ansible.builtin.include_tasks: healthy.yml
  when: rostra_is_server

- name: Restart the agent
  ansible.builtin.systemd_service:
    name: rostra.service
    state: restarted
    daemon_reload: true

- name: Remove the offline state if this version cannot keep it current
  ansible.builtin.file:
    path: "{{ rostra_data_dir }}/offline"
    state: absent
  when: rostra_host_defaults is defined and 'mesh' not in rostra_host_defaults.stdout | from_json

- name: Remove the stored services and keys if this version cannot keep them current
  ansible.builtin.file:
    path: "{{ rostra_data_dir }}/offline/{{ rostra_stored_file }}"
    state: absent
  loop: [catalog, keys]
  loop_control:
    loop_var: rostra_stored_file
  when: rostra_host_defaults is defined and 'http' not in rostra_host_defaults.stdout | from_json

- name: Wait until all servers are healthy again
  ansible.builtin.include_tasks: healthy.yml

- name: Replace the proxies
  ansible.builtin.include_tasks: "{{ 'restart_proxies.yml' if rostra_before.drains | default(false) else 'proxies.yml' }}"

- name: Verify that the checks still pass
  rostra.rostra.rostra_health_info:
    address: "{{ rostra_api }}"
    token_file: "{{ rostra_token_file }}"
    node: "{{ rostra_node_name }}"
    passing: "{{ rostra_before.passing }}"
    may_be_gone: "{{ rostra_configured | default({}) is changed }}" # the inventory may have removed a service
    hold: "{{ rostra_upgrade_hold if rostra_before.passing | length > 1 else 0 }}" # one is the node's own
    timeout: "{{ rostra_upgrade_timeout }}"
  delegate_to: "{{ rostra_operator_host }}"
