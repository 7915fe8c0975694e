---
- name: Check for an unfinished restart
  ansible.builtin.stat:
    path: "{{ rostra_model.install_dir }}/restarting.json"
  register: rostra_unfinished

- name: Group the hosts with an unfinished restart
  ansible.builtin.group_by:
    key: rostra_unfinished_restarts
  changed_when: false
  when: rostra_unfinished.stat.exists
