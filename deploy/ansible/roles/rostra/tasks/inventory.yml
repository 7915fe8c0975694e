---
# Every playbook starts with this. `rostra_checked_scope` selects the errors that stop the run: see plugins/plugin_utils/fleet.py.
- name: Read the variables
  ansible.builtin.import_tasks: model.yml

- name: Check the inventory
  rostra.rostra.rostra_inventory:
    step: check_inventory
    scope: "{{ rostra_checked_scope | default('none') }}"
  register: rostra_fleet
  run_once: true
  any_errors_fatal: true
