---
# Restart a host whose settings await a restart. `restarting.json` lists the checks that passed before. It stays after a
# failure, so that the next run does not pass over this host.
- name: Check for an unfinished restart
  ansible.builtin.import_tasks: unfinished_restart.yml

- name: Read the agent's conditions
  ansible.builtin.uri:
    url: http://localhost/v1/agent/conditions
    unix_socket: "{{ rostra_data_dir }}/agent.sock"
    use_proxy: false
  register: rostra_conditions
  check_mode: false
  when: not rostra_unfinished.stat.exists and not rostra_restart_all | bool

- name: Decide whether to restart the host
  ansible.builtin.set_fact:
    rostra_restart_reason: >-
      {{ 'an earlier restart did not finish' if rostra_unfinished.stat.exists else 'rostra_restart_all is set' if rostra_restart_all | bool
      else rostra_conditions.json.Conditions | selectattr('Part', 'eq', 'pending restart') | map(attribute='Problem') | join }}

- name: Report the reason for the restart
  ansible.builtin.debug:
    msg: "{{ inventory_hostname }}: {{ rostra_restart_reason }}"
  changed_when: true
  when: rostra_restart_reason | length > 0

- name: Restart the host
  when: not ansible_check_mode and rostra_restart_reason | length > 0
  block:
    - name: Write the configuration and units # the inventory may have been corrected after a failure
      ansible.builtin.include_tasks: main.yml
      when: rostra_unfinished.stat.exists

    - name: Validate the configuration
      ansible.builtin.command:
        argv: [rostra, validate, -quiet, "{{ rostra_config_dir }}"]
      changed_when: false

    - name: Record the healthy state
      when: not rostra_unfinished.stat.exists
      block:
        - name: Check the health before the restart
          ansible.builtin.import_tasks: before_restart.yml

        - name: Save the passing checks
          ansible.builtin.copy:
            dest: "{{ rostra_install_dir }}/restarting.json"
            content: "{{ {'passing': rostra_checks_now.passing} | to_json }}"
            mode: "0600"

    - name: Read the state from before the restart
      ansible.builtin.slurp:
        src: "{{ rostra_install_dir }}/restarting.json"
      register: rostra_kept

    - name: Restart behind the health gates
      ansible.builtin.import_tasks: restart_units.yml
      vars:
        rostra_before: "{{ rostra_kept.content | b64decode | from_json }}"

    - name: Mark the restart as finished
      ansible.builtin.file:
        path: "{{ rostra_install_dir }}/restarting.json"
        state: absent

  rescue:
    - name: Stop the restart
      ansible.builtin.fail:
        msg: >-
          The restart has stopped at {{ inventory_hostname }}: "{{ ansible_failed_task.name }}" failed:
          {{ ansible_failed_result.stderr | default('', true) or ansible_failed_result.msg | default('') }}.
          See `journalctl --identifier=rostra` there, correct the host or the inventory, and run this play again
