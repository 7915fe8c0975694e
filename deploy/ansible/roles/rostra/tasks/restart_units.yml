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

- name: Read the feature level while an agent answers # it decides whether an upgrade can be rolled back
  ansible.builtin.include_tasks: level.yml
  when: rostra_model.is_server and rostra_before.level is defined

- name: Restart the agent
  ansible.builtin.systemd_service:
    name: rostra.service
    state: restarted
    daemon_reload: true
  register: rostra_agent_restart
  failed_when: rostra_agent_restart is failed and 'rostra.service canceled' not in rostra_agent_restart.msg

- name: Wait for a slow agent # noqa: command-instead-of-module
  # The unit's time limit has cancelled the restart to close the ports, and starts the agent again.
  ansible.builtin.command:
    argv: [systemctl, is-active, rostra.service]
  register: rostra_agent_state
  until: rostra_agent_state.rc == 0
  retries: "{{ rostra_model.upgrade_timeout }}"
  delay: 1
  changed_when: true
  when: "'canceled' in rostra_agent_restart.msg | default('')"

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
