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
- name: Reserve and open the ports
  ansible.builtin.import_tasks: ports.yml
- name: Mark the host as prepared
  ansible.builtin.set_fact:
    rostra_is_prepared: true
    # For playbooks, which cannot read the role's variables.
    rostra_is_operator_host: "{{ inventory_hostname == rostra_operator_host }}"
    rostra_follows_primary: "{{ rostra_is_follower }}"
