---
# Of plays that need a cluster, whichever server is left of it.
- name: Find the servers that belong to a cluster
  ansible.builtin.include_tasks: members.yml

- name: Require an existing cluster
  ansible.builtin.assert:
    that: rostra_members | length > 0
    quiet: true
    fail_msg: "no reachable host in rostra_servers belongs to a cluster: run rostra.rostra.site to bootstrap one"

- name: Choose the server for cluster operations
  ansible.builtin.set_fact:
    rostra_operator_host: "{{ ([rostra_operator_host] | intersect(rostra_members) + rostra_members) | first }}"
