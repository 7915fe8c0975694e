---
# An error in the inventory stops the whole run. No host is contacted.
- name: Read the types of the variables
  ansible.builtin.include_vars:
    file: "{{ role_path }}/meta/argument_specs.yml"
    name: rostra_specs
  run_once: true

- name: Read all nodes of the inventory
  ansible.builtin.set_fact:
    rostra_fleet: "{{ (groups['rostra_servers'] | default([]) + groups['rostra_agents'] | default([])) | rostra.rostra.rostra_survey(hostvars) }}"
  run_once: true

- name: Check the types of the variables
  ansible.builtin.validate_argument_spec:
    argument_spec: "{{ rostra_specs.argument_specs.main.options }}"
  register: rostra_types
  failed_when: false

- name: Check the values of the variables
  ansible.builtin.import_tasks: sites.yml
  vars:
    rostra_checks_all_variables: true
