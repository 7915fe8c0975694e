---
- name: Read the variables
  ansible.builtin.import_tasks: inventory.yml

- name: Run rostra doctor
  ansible.builtin.command:
    argv: [rostra, doctor, -format=json, "-config-dir={{ rostra_model.config_dir }}"]
  register: rostra_examined
  changed_when: false
  check_mode: false
  failed_when: false

- name: Show the problems of all hosts
  ansible.builtin.debug:
    msg: "{{ lookup('ansible.builtin.template', 'findings.j2') | trim | split('\n') }}"
  run_once: true
  delegate_to: localhost

- name: Fail if the host has problems
  ansible.builtin.assert:
    that: rostra_examined.rc | default(2) == 0
    quiet: true
    fail_msg: "{{ inventory_hostname }} has failed or skipped tests: see the table above"
