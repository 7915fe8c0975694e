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
  when:
    - rostra_configured.is_installed | default(true)
    - >-
      rostra_firewall | bool or rostra_host.has_rules or rostra_host.has_firewalld or rostra_host.has_reserved_ports
      or rostra_ports.ephemeral | length > 0

- name: Mark the host as prepared
  ansible.builtin.set_fact:
    rostra_is_prepared: true
    rostra_joined: {}
    # For playbooks, which cannot read the role's variables.
    rostra_is_operator_host: "{{ inventory_hostname == rostra_operator_host }}"
    rostra_follows_primary: "{{ rostra_is_follower }}"
  when: rostra_configured.is_installed | default(true)
