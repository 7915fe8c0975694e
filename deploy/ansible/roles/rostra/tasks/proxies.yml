---
- name: Install Envoy
  ansible.builtin.include_tasks: envoy.yml
  when: rostra_model.envoy_package | length > 0

# New ones take over the ports. What goes through the old ones goes on.
- name: Replace the proxies with the installed version
  ansible.builtin.command:
    cmd: systemctl reload-or-restart rostra-proxies.service # noqa: command-instead-of-module
  changed_when: true
