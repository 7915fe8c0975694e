---
# An error in the inventory stops the whole run. No host is contacted.
- name: Check all variables
  ansible.builtin.import_tasks: inventory.yml
  vars:
    rostra_checked_scope: "{{ 'content' if rostra_writes_content | default(false) else 'installation' }}"
