---
# Every task here costs time for each host of a fleet, even if it is skipped. `python -m bench.ansible` has their budget.
- name: Run the preflight checks
  ansible.builtin.import_tasks: preflight.yml

- name: Install
  ansible.builtin.include_tasks: install.yml
  when: rostra_host.needs_installation

- name: Configure
  ansible.builtin.import_tasks: configure.yml
  when: not rostra_only_installs | default(false)

- name: Set up the firewall and the ports
  ansible.builtin.include_tasks: network.yml
  when: rostra_configured.is_installed | default(true) and rostra_preflight.needs_network

- name: Mark the host as prepared
  ansible.builtin.set_fact:
    rostra_is_prepared: true
    rostra_joined: {}
    # For playbooks, which cannot read the role's variables.
    rostra_is_operator_host: "{{ inventory_hostname == rostra_operator_host }}"
  when: rostra_configured.is_installed | default(true)
