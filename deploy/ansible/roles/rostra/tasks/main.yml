---
- name: Run the preflight checks
  ansible.builtin.import_tasks: preflight.yml
- name: Install
  ansible.builtin.import_tasks: install.yml
- name: Configure
  ansible.builtin.import_tasks: configure.yml
  when: not rostra_only_installs | default(false)
- name: Configure the firewall
  ansible.builtin.import_tasks: firewall.yml
- name: Mark the host as prepared
  ansible.builtin.set_fact:
    rostra_is_prepared: true
