---
- name: Read the variables
  ansible.builtin.import_tasks: inventory.yml

- name: Check whether Consul is running
  ansible.builtin.command:
    cmd: systemctl is-active {{ rostra_model.consul_unit }} # noqa: command-instead-of-module
  register: rostra_consul
  changed_when: false
  failed_when: false
  check_mode: false

- name: Rehearse the takeover
  ansible.builtin.command:
    argv: "{{ ['rostra', 'migrate', 'rehearse'] + rostra_model.of_consul_host }}"
  when: rostra_consul.rc == 0
  register: rostra_rehearsed
  changed_when: false
  failed_when: rostra_rehearsed.rc not in [0, 2]
  check_mode: false

- name: Show what this host's clients would notice
  ansible.builtin.debug:
    msg: "{{ rostra_rehearsed.stdout_lines }}"
  when: rostra_consul.rc == 0
  failed_when: rostra_rehearsed.rc != 0
