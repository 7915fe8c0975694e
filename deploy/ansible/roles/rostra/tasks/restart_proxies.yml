---
# Restart rostra-proxies.service while callers use other hosts. After a failure, the node stays in maintenance mode until the
# next run. A maintenance mode that somebody else has enabled is left alone.
- name: Restart the proxies in maintenance mode
  vars:
    rostra_drain_reason: the play restart is restarting the proxies
    rostra_maintenance: "{{ (rostra_maintenance_before.stdout | from_json).Node or {} }}"
  block:
    - name: Read the maintenance mode
      ansible.builtin.command:
        argv: [rostra, maint, "-http-addr={{ rostra_api }}", -format=json]
      register: rostra_maintenance_before
      changed_when: false

    - name: Enable maintenance mode
      ansible.builtin.command:
        argv: [rostra, maint, "-http-addr={{ rostra_api }}", -enable, "-reason={{ rostra_drain_reason }}"]
      register: rostra_drained
      changed_when: true
      when: rostra_model.drain_seconds > 0 and rostra_maintenance | length == 0

    - name: Let the calls in progress finish
      ansible.builtin.wait_for:
        timeout: "{{ rostra_model.drain_seconds }}"

    - name: Restart the proxies
      ansible.builtin.systemd_service:
        name: rostra-proxies.service
        state: restarted

    - name: Wait until the proxies serve again # maintenance mode fails their checks, so those cannot tell
      ansible.builtin.command:
        argv: [rostra, doctor, -format=json, "-config-dir={{ rostra_model.config_dir }}"]
      register: rostra_examined
      until: rostra_proxy_faults is subset(rostra_before.proxy_faults)
      retries: "{{ rostra_model.upgrade_timeout // 3 + 1 }}"
      delay: 2
      changed_when: false
      failed_when: false
      ignore_errors: true # the next task names the problems
      no_log: true # the whole report is long

    - name: Verify that the proxies have no new problem
      ansible.builtin.assert:
        that: rostra_proxy_faults is subset(rostra_before.proxy_faults)
        quiet: true
        fail_msg: "{{ rostra_proxy_faults | join('; ') }}. The node's maintenance mode is not ended"

    - name: Disable maintenance mode
      ansible.builtin.command:
        argv: [rostra, maint, "-http-addr={{ rostra_api }}", -disable]
      changed_when: true
      when: rostra_drained is changed or rostra_maintenance.Reason | default('') == rostra_drain_reason
