---
# Every playbook that changes something starts with this check. With `rostra_needs_one_site`, the run must be limited to one site.
- name: List the errors in this host's variables
  ansible.builtin.set_fact:
    rostra_problems: "{{ rostra_type_errors or rostra_problem_text | split('\n') | map('trim') | select | list }}"
    # These matter only if the host turns out to need the file.
    rostra_file_problems: "{{ rostra_missing_files if rostra_checks_all and not rostra_type_errors else {} }}"
  vars:
    rostra_checks_all: "{{ rostra_checks_all_variables | default(false) }}"
    rostra_problem_text: "{{ lookup('ansible.builtin.template', 'inventory_problems.j2' if rostra_checks_all else 'site_problems.j2') | default('', true) }}"
    rostra_type_errors: "{{ rostra_types.argument_errors | default([rostra_types.msg] if 'exception' in rostra_types else []) if rostra_checks_all else [] }}"
  any_errors_fatal: true

- name: Stop at an error in the inventory
  ansible.builtin.assert:
    that: rostra_lines | length == 0
    quiet: true
    fail_msg: "{{ rostra_lines }}"
  run_once: true
  any_errors_fatal: true
  vars:
    rostra_lines: >-
      {{ ansible_play_batch | zip(ansible_play_batch | map('extract', hostvars) | map(attribute='rostra_problems', default=[]))
      | rostra.rostra.rostra_report }}

- name: Require that the run is limited to one site
  ansible.builtin.assert:
    that: not (rostra_needs_one_site | default(false) and rostra_has_sites) or rostra_play_sites | length == 1
    quiet: true
    fail_msg: "this play acts on one site, but the run includes several: select the hosts of one site with --limit"
  run_once: true
