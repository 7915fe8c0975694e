---
- name: Stop following Consul
  ansible.builtin.include_tasks: live_cluster.yml
  vars:
    rostra_live_words: [follow, -undo]
  when: rostra_model.migration_step == 'abandon' and not ansible_check_mode

- name: Report the status of the migration
  when: inventory_hostname == ansible_play_hosts | first
  block:
    - name: Read the status
      ansible.builtin.command:
        argv: "{{ ['rostra', 'migrate', 'status'] + rostra_live_cluster_flags }}"
      delegate_to: "{{ rostra_operator_host }}"
      register: rostra_live_status
      changed_when: false
      failed_when: rostra_live_status.rc not in [0, 2]
      check_mode: false

    - name: Show the status
      ansible.builtin.debug:
        msg: "{{ rostra_live_status.stdout_lines }}"
