---
- name: Remove what it was told, {{ rostra_dns_other.key }}
  ansible.builtin.file:
    path: "{{ rostra_dns_other.value }}"
    state: absent
  register: rostra_dns_removed

- name: Have it read its configuration, if it runs, {{ rostra_dns_other.key }} # noqa: command-instead-of-module no-handler
  ansible.builtin.command:
    argv: [systemctl, try-restart, "{{ rostra_dns_other.key }}"]
  register: rostra_dns_restarted
  changed_when: true
  failed_when: rostra_dns_restarted.rc not in [0, 5] # 5: it is not installed any more
  when: rostra_dns_removed is changed
