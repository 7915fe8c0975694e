---
- name: Require a step
  ansible.builtin.assert:
    that: rostra_model.migration_step in rostra_steps
    quiet: true
    fail_msg: "set -e rostra_migration_step to one of: {{ rostra_steps | join(', ') }}"
  vars:
    rostra_steps: "{{ ['share-root', 'cut-over', 'go-back'] + rostra_model.live_commands | list }}"

- name: Check whether Consul runs, or the host is still attached to it
  ansible.builtin.command:
    argv: [sh, -c, 'test -e "$1" || systemctl is-active "$2"', sh, "{{ rostra_model.data_dir }}/consul-agent.json", "{{ rostra_model.consul_unit }}"]
  register: rostra_consul
  changed_when: false
  failed_when: false
  check_mode: false

- name: Require that every host is ready before any is changed
  ansible.builtin.command:
    argv: "{{ rostra_live_command + ['-preview'] }}"
  when: rostra_consul.rc == 0 and rostra_model.migration_step in ['front', 'grpc', 'own-ports', 'finalize']
  changed_when: false
  check_mode: false

- name: Change the phase
  ansible.builtin.include_tasks: live_cluster.yml
  vars:
    rostra_live_words: >-
      {{ [rostra_model.migration_step] + (['-from=' ~ rostra_model.consul_cluster_addresses | join(',')] + rostra_model.consul_access
      if rostra_model.migration_step in ['share-root', 'follow'] else []) + rostra_model.migration_flags.split() }}
  when: rostra_model.migration_step in ['share-root', 'follow', 'cut-over', 'go-back', 'finalize']

- name: Choose the hosts to change
  when:
    - rostra_consul.rc == 0 and rostra_model.migration_step in rostra_model.live_commands
    - not (ansible_check_mode and rostra_model.migration_step == 'follow') # Rostra may not have Consul's token yet
  block:
    - name: Read the host's status
      ansible.builtin.command:
        argv: "{{ ['rostra', 'migrate', 'host', '-format=json'] + rostra_live_host_flags }}"
      register: rostra_live_before
      changed_when: false
      failed_when: rostra_live_before.rc not in [0, 2]
      check_mode: false

    - name: Tell Consul's servers from its clients
      ansible.builtin.group_by:
        key: rostra_consul_{{ 'servers' if (rostra_live_before.stdout | from_json).ConsulServer | default(false) else 'clients' }}
      changed_when: false
