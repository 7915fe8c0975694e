---
# One step of a live migration on one host. A host that fails the health gate stops the play before the next batch.
- name: List the passing checks
  rostra.rostra.rostra_health_info:
    address: "{{ rostra_api }}"
    token_file: "{{ rostra_model.consul_token_file }}"
    node: "{{ rostra_model.node_name }}"
  register: rostra_checks_now

- name: Change the host
  block:
    - name: Run the host's command
      ansible.builtin.command:
        argv: "{{ rostra_live_command + rostra_live_preview }}"
      when: "'sidecars' not in rostra_model.migration_step"
      register: rostra_live_done
      changed_when: rostra_live_done.stdout is not search('[Aa]lready|not attached|not fronted|no gRPC port')
      failed_when: rostra_live_done.rc not in [0, 2] # the health gate waits for problems to end
      check_mode: false

    - name: Replace each sidecar
      ansible.builtin.command:
        argv: >-
          {{ rostra_live_command + rostra_live_preview
          + ['-stop=systemctl disable --now ' ~ item.value | quote, '-start=systemctl enable --now ' ~ item.value | quote, item.key] }}
      loop: "{{ rostra_model.consul_sidecar_units | dict2items }}"
      when: "'sidecars' in rostra_model.migration_step"
      register: rostra_live_moved
      changed_when: "'already' not in rostra_live_moved.stdout"
      check_mode: false

    - name: Show what the command reported # noqa: no-handler
      ansible.builtin.debug:
        msg: "{{ rostra_live_done.stdout_lines + rostra_live_done.stderr_lines }}"
      when: rostra_live_done is changed

    - name: Pass the health gate # the way back has none, because it must work on an unhealthy host
      when: rostra_model.migration_step in ['follow', 'sidecars', 'front', 'grpc', 'own-ports', 'finalize'] and not ansible_check_mode
      block:
        - name: Verify that the checks still pass
          rostra.rostra.rostra_health_info:
            address: "{{ rostra_api }}"
            token_file: "{{ rostra_model.consul_token_file }}"
            node: "{{ rostra_model.node_name }}"
            passing: "{{ rostra_checks_now.passing }}"
            may_be_gone: true # applications deregister their services at any time
            hold: "{{ rostra_model.upgrade_hold }}"
            timeout: "{{ rostra_model.upgrade_timeout }}"
          when: rostra_live_done is changed or rostra_live_moved is changed

        - name: Verify that the host has no problem, and responds as Consul does
          ansible.builtin.command:
            argv: "{{ ['rostra', 'migrate', 'host'] + rostra_live_host_flags }}"
          register: rostra_live_after
          until: "rostra_live_after.rc == 0 and ('Difference:' not in rostra_live_after.stdout or rostra_model.accepts_differences)"
          retries: "{{ rostra_model.upgrade_timeout // 2 }}"
          delay: 2
          changed_when: false

  rescue:
    - name: Give the ports back to Consul
      ansible.builtin.command:
        argv: "{{ ['rostra', 'migrate', 'front', '-undo'] + rostra_live_host_flags }}"
      when: rostra_model.migration_step == 'front' and not (rostra_live_before.stdout | from_json).Fronted
      register: rostra_live_undone
      changed_when: true

    - name: Stop before the next batch
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }} failed the step {{ rostra_model.migration_step }}, as shown above{{
          ', and is no longer fronted' if rostra_live_undone is changed else '' }}. Fix that, and run the play again
