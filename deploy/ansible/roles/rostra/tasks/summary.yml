---
- name: Name the hosts that were skipped
  ansible.builtin.debug:
    msg: >-
      {{ rostra_skipped | length }} of {{ ansible_play_hosts_all | length }} hosts failed or could not be reached, and were skipped.
      When they are reachable and their errors are corrected, run this play with --limit {{ rostra_skipped | join(',') }}
  run_once: true
  vars:
    rostra_skipped: "{{ ansible_play_hosts_all | difference(ansible_play_hosts) | sort }}"
  when: rostra_skipped | length > 0
