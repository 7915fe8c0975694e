---
- name: Wait until all servers are healthy
  ansible.builtin.import_tasks: healthy.yml

- name: List the passing checks
  ansible.builtin.import_tasks: ask_servers.yml
  vars:
    rostra_step: await_nodes

- name: Remember the passing checks
  ansible.builtin.set_fact:
    rostra_checks_now: "{{ rostra_answer }}"
