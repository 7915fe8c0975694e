---
- name: Look before anything is changed
  ansible.builtin.import_tasks: preflight.yml
- name: Install
  ansible.builtin.import_tasks: install.yml
- name: Configure
  ansible.builtin.import_tasks: configure.yml
  when: not rostra_only_installs | default(false)
- name: Close the cluster's ports to others
  ansible.builtin.import_tasks: firewall.yml
- name: Remember that this host is prepared
  ansible.builtin.set_fact:
    rostra_is_prepared: true
