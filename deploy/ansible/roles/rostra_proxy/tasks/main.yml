---
- name: Read the variables
  ansible.builtin.include_role:
    name: rostra.rostra.rostra
    tasks_from: model.yml

- name: Replace this host's proxies
  ansible.builtin.include_role:
    name: rostra.rostra.rostra
    tasks_from: proxies.yml
