---
# Gives the hosts of the play their order and batch sizes, as `rostra_rolling` of localhost. A play's keywords can read that.
- name: List the services of each host
  ansible.builtin.include_tasks: ask_servers.yml
  vars:
    rostra_step: list_instances
  when: rostra_model.batch_percent > 0

- name: Record the host's services
  ansible.builtin.set_fact:
    rostra_instances: "{{ rostra_answer.services if rostra_model.batch_percent > 0 else {} }}"

- name: Plan the batches
  ansible.builtin.set_fact:
    rostra_rolling:
      hosts: "{{ rostra_batches | flatten if rostra_model.batch_percent > 0 else ansible_play_hosts }}"
      sizes: "{{ rostra_batches | map('length') | list if rostra_model.batch_percent > 0 else [] }}"
  vars:
    rostra_batches: >-
      {{ ansible_play_hosts | zip(ansible_play_hosts | map('extract', hostvars, 'rostra_instances'))
      | rostra.rostra.rostra_batches(rostra_model.batch_percent) }}
  run_once: true
  delegate_to: localhost
  delegate_facts: true
