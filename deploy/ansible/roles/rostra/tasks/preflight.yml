---
- name: Probe the servers
  ansible.builtin.import_tasks: probe_servers.yml

- name: Inspect the host
  ansible.builtin.import_tasks: inspect.yml

- name: Stop if the controller lacks a file that a host needs
  ansible.builtin.assert:
    that: rostra_lines | length == 0
    quiet: true
    fail_msg: "{{ rostra_lines }}"
  run_once: true
  any_errors_fatal: true
  vars:
    rostra_lines: "{{ lookup('ansible.builtin.template', 'file_problems.j2') | default('', true) | split('\n') | select | list }}"

- name: Check that Rostra can run on the host
  ansible.builtin.assert:
    that: rostra_host_problems | length == 0
    quiet: "{{ rostra_limits | length == 0 }}"
    fail_msg: "{{ inventory_hostname }}: {{ rostra_host_problems | join('; ') }}"
    success_msg: "{{ rostra_limits or 'Rostra can run here' }}"
  vars:
    rostra_host_problems: "{{ lookup('ansible.builtin.template', 'host_problems.j2') | default('', true) | split('\n') | map('trim') | select | list }}"
    rostra_limits: "{{ lookup('ansible.builtin.template', 'platform_limits.j2') | default('', true) | split('\n') | select | list }}"

- name: Require the servers
  ansible.builtin.import_tasks: require_servers.yml
