---
- name: Remove the network link for systemd-resolved # noqa: command-instead-of-module
  ansible.builtin.shell:
    cmd: systemctl disable --now rostra-dns.service && rm /etc/systemd/system/rostra-dns.service
    removes: /etc/systemd/system/rostra-dns.service
  when: rostra_dns_other.key == 'systemd-resolved'

- name: Remove the forwarding configuration of {{ rostra_dns_other.key }}
  ansible.builtin.file:
    path: "{{ rostra_dns_file }}"
    state: absent
  loop: "{{ rostra_dns_other.value }}"
  loop_control:
    loop_var: rostra_dns_file
  register: rostra_dns_removed

- name: Check the state of {{ rostra_dns_other.key }} # noqa: command-instead-of-module no-handler
  ansible.builtin.command:
    argv: [systemctl, is-active, "{{ rostra_dns_other.key }}"] # it may be masked, or gone
  register: rostra_dns_active
  changed_when: false
  failed_when: false
  check_mode: false
  when: rostra_dns_removed is changed

- name: Apply the configuration of {{ rostra_dns_other.key }} # noqa: no-handler
  ansible.builtin.systemd_service:
    name: "{{ rostra_dns_other.key }}"
    state: restarted
  when: rostra_dns_removed is changed and rostra_dns_active.rc == 0
