---
# Restart a host, and fail unless the servers are healthy and the checks in `rostra_before.passing` pass again.
- name: Restart the server
  ansible.builtin.systemd_service:
    name: rostra-server.service
    state: restarted
    daemon_reload: true
  when: rostra_model.is_server

- name: Wait for the server # the agent may be holding requests for it, which a restart would drop
  ansible.builtin.include_tasks: healthy.yml
  when: rostra_model.is_server

- name: Restart the agent
  ansible.builtin.systemd_service:
    name: rostra.service
    state: restarted
    daemon_reload: true

- name: Wait until all servers are healthy again
  ansible.builtin.include_tasks: healthy.yml

- name: Replace the proxies
  ansible.builtin.include_tasks: "{{ 'restart_proxies.yml' if rostra_before.drains | default(false) else 'proxies.yml' }}"

- name: Verify that the checks still pass
  ansible.builtin.import_tasks: ask_servers.yml
  vars:
    rostra_step: await_nodes
    rostra_request:
      passing: "{{ rostra_before.passing }}"
      may_be_gone: "{{ rostra_configured.config_changed | default(false) }}" # the inventory may have removed a service
      hold: "{{ rostra_model.upgrade_hold if rostra_before.passing | length > 1 else 0 }}" # one is the node's own
      timeout: "{{ rostra_model.upgrade_timeout }}"
