---
# Ansible itself continues with the next batch if a host has become unreachable.
- name: Stop if a host of an earlier batch is lost
  ansible.builtin.assert:
    that: rostra_lost_hosts | length == 0
    quiet: true
    fail_msg: "The run has stopped, because {{ rostra_lost_hosts | join(', ') }} became unreachable in an earlier batch"
  run_once: true
  vars:
    rostra_lost_hosts: "{{ ansible_play_hosts_all | difference(ansible_play_hosts) }}"
