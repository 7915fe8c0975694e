---
- name: Validate the inventory
  ansible.builtin.import_tasks: validate.yml

- name: Prepare the host
  ansible.builtin.import_tasks: prepare.yml

- name: End check mode on a new host
  ansible.builtin.meta: end_host
  when: rostra_is_prepared is not defined
