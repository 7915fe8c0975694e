---
# Hosts that lose Rostra: which server stays, whom they can tell?
- name: Find the servers that belong to a cluster
  ansible.builtin.include_tasks: members.yml

- name: Record the remaining servers
  ansible.builtin.set_fact:
    rostra_staying: "{{ rostra_members | reject('in', ansible_play_hosts_all) | list }}"

- name: Require a reachable remaining server
  ansible.builtin.assert:
    that: rostra_staying | length > 0 or rostra_model.site_servers | reject('in', ansible_play_hosts_all) | list | length == 0
    quiet: true
    fail_msg: >-
      {{ rostra_model.site_servers | reject('in', ansible_play_hosts_all) | list | join(', ') }} would remain, but none of them is reachable.
      Bring one back so that the nodes can leave the cluster, or name all hosts in rostra_destroy
  any_errors_fatal: true
