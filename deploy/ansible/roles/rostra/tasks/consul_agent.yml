---
# The services of this host's Consul agent, in a file for ours. Where none runs there is nothing to do.
- name: Check whether Consul is running
  ansible.builtin.command:
    cmd: systemctl is-active {{ rostra_model.consul_unit }} # noqa: command-instead-of-module
  register: rostra_consul
  changed_when: false
  failed_when: false
  check_mode: false

- name: Require Consul's ports for the takeover
  ansible.builtin.assert:
    that: not rostra_model.takes_over or rostra_model.consul_address is search(':' ~ rostra_model.http_port ~ '$')
    quiet: true
    fail_msg: >-
      rostra_http_port is still {{ rostra_model.http_port }}: remove it and rostra_dns_port from the inventory, so that clients
      reach Rostra on Consul's ports

- name: Require that every host is ready before any Consul agent is stopped
  ansible.builtin.command:
    argv: "{{ rostra_model.migrate_agent + ['-take-over', '-preview'] }}"
  when: rostra_consul.rc == 0 and rostra_model.takes_over
  register: rostra_previewed
  failed_when: "rostra_previewed.rc != 0 or ('Difference:' in rostra_previewed.stderr and not rostra_model.accepts_differences)"
  changed_when: false
  check_mode: false

- name: Read the services and checks of Consul's agent
  ansible.builtin.command:
    argv: "{{ rostra_model.migrate_agent + (['-preview'] if ansible_check_mode else []) }}"
  when: rostra_consul.rc == 0
  register: rostra_taken
  changed_when: not rostra_taken.stdout.startswith('Unchanged')
  check_mode: false

- name: Record whether this host is a Consul server
  ansible.builtin.set_fact:
    rostra_was_consul_server: "{{ 'of a server' in rostra_taken.stdout | default('') }}"

- name: List the imported services
  ansible.builtin.import_tasks: inspect.yml

- name: Check that no undefined variable removes something
  rostra.rostra.rostra_inventory:
    step: check_losses

- name: Allow the agent to register the imported services
  ansible.builtin.include_tasks: rights.yml

- name: Reload the agent
  ansible.builtin.command:
    cmd: systemctl reload rostra.service # noqa: command-instead-of-module
  when: rostra_consul.rc == 0
  changed_when: false
