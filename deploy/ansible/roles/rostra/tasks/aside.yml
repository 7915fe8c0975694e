---
# Empties the data directory of this host. What was in it goes beside it, for a person who wants to compare: root's, for in
# the directory itself the agent's user could lead root astray.
- name: List the data directory
  ansible.builtin.find:
    paths: "{{ rostra_model.data_dir }}"
    file_type: any
    hidden: true
    excludes: [host-denies.json] # a recovery must not end them
  register: rostra_old

- name: Choose a directory for the old data
  ansible.builtin.set_fact:
    rostra_aside: "{{ rostra_model.data_dir }}.before-recovery/{{ now(utc=true, fmt='%Y%m%dT%H%M%SZ') }}"

- name: Create that directory
  ansible.builtin.file:
    path: "{{ rostra_aside }}"
    state: directory
    owner: root
    group: root
    mode: "0700"
  when: rostra_old.files | length > 0

- name: Move the old data there
  ansible.builtin.command:
    argv: "{{ ['mv', '--target-directory=' ~ rostra_aside] + rostra_old.files | map(attribute='path') }}"
  changed_when: true
  when: rostra_old.files | length > 0
