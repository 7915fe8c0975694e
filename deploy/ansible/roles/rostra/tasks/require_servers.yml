---
# A failed agent is skipped, but a failed server stops the run. So does an unreachable one, with `rostra_needs_all_servers`.
- name: Stop if a server has failed
  ansible.builtin.assert:
    that: rostra_failed_servers | length == 0
    quiet: true
    fail_msg: "The run has stopped, because it needs the servers {{ rostra_failed_servers | join(', ') }}. Their errors are shown above"
  run_once: true
  any_errors_fatal: true
  vars:
    rostra_failed_servers: >-
      {{ groups['rostra_servers'] | default([]) | select('in', ansible_play_hosts_all) | reject('in', ansible_play_hosts)
      | reject('in', [] if rostra_needs_all_servers | default(false) else rostra_down_servers | default([])) | list }}
