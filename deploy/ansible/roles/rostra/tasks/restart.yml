---
# Restart a host whose settings or libraries await a restart. `restarting.json` records the state before. It stays after a
# failure, so that the next run does not pass over this host.
- name: Check for an unfinished restart
  ansible.builtin.import_tasks: unfinished_restart.yml

- name: Examine the host
  when: not rostra_unfinished.stat.exists
  block:
    - name: Read the agent's conditions
      ansible.builtin.uri:
        url: http://localhost/v1/agent/conditions
        unix_socket: "{{ rostra_model.data_dir }}/agent.sock"
        use_proxy: false
      register: rostra_conditions
      check_mode: false
      when: not rostra_model.restart_all

    - name: Find replaced libraries
      ansible.builtin.command:
        argv: [rostra, doctor, -format=json, "-config-dir={{ rostra_model.config_dir }}"]
      register: rostra_examined
      changed_when: false
      failed_when: rostra_examined.stdout | length == 0
      check_mode: false

- name: Decide whether to restart the host
  ansible.builtin.set_fact:
    rostra_restart_reason: >-
      {{ 'an earlier restart did not finish' if rostra_unfinished.stat.exists else 'rostra_restart_all is set' if rostra_model.restart_all
      else (rostra_due_for_node + (rostra_due_for_proxies if rostra_model.restart_proxies else [])) | join('; ') }}
    rostra_drains: >-
      {{ not rostra_unfinished.stat.exists and rostra_model.restart_proxies
      and (rostra_model.restart_all or rostra_due_for_proxies | length > 0) }}
  vars:
    rostra_libraries: >-
      {{ (rostra_examined.stdout | from_json).Findings | selectattr('Name', 'eq', 'libraries') | map(attribute='Found')
      | map('regex_replace', '[.] Fix: .*', '') | list }}
    rostra_due_for_node: >-
      {{ rostra_conditions.json.Conditions | selectattr('Part', 'eq', 'pending restart') | map(attribute='Problem') | list
      + rostra_libraries | select('match', 'rostra(-server)? ') | list }}
    rostra_due_for_proxies: "{{ rostra_libraries | select('match', 'rostra-proxies ') | list }}"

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
        argv: [rostra, validate, -quiet, "{{ rostra_model.config_dir }}"]
      changed_when: false

    - name: Record the healthy state
      when: not rostra_unfinished.stat.exists
      block:
        - name: Check the health before the restart
          ansible.builtin.include_tasks: before_restart.yml

        - name: Save the passing checks
          ansible.builtin.copy:
            dest: "{{ rostra_model.install_dir }}/restarting.json"
            content: >-
              {{ {'passing': rostra_checks_now.passing, 'drains': rostra_drains | bool, 'proxy_faults': rostra_proxy_faults} | to_json }}
            mode: "0600"

    - name: Read the state from before the restart
      ansible.builtin.slurp:
        src: "{{ rostra_model.install_dir }}/restarting.json"
      register: rostra_kept

    - name: Restart behind the health gates
      ansible.builtin.include_tasks: restart_units.yml
      vars:
        rostra_before: "{{ rostra_kept.content | b64decode | from_json }}"

    - name: Mark the restart as finished
      ansible.builtin.file:
        path: "{{ rostra_model.install_dir }}/restarting.json"
        state: absent

  # The whole batch gets here, but only the hosts that failed have `ansible_failed_task`.
  rescue:
    - name: Mark the restart as finished if this host has passed the last gate # only that gate's request has `hold`
      ansible.builtin.file:
        path: "{{ rostra_model.install_dir }}/restarting.json"
        state: absent
      when: ansible_failed_task is not defined and rostra_open_request.hold is defined and 'error' not in rostra_answer

    - name: Stop the restart
      ansible.builtin.fail:
        msg: >-
          {% if ansible_failed_task is defined %}The restart has stopped at {{ inventory_hostname }}, before any later batch:
          "{{ ansible_failed_task.name }}" failed:
          {{ ansible_failed_result.stderr | default('', true) or ansible_failed_result.msg | default('') }}.
          See `journalctl --identifier=rostra` there, correct the host or the inventory, and run this play again
          {%- else %}Another host of the batch has failed{% endif %}
