---
- name: Join the cluster
  ansible.builtin.include_tasks: "{{ 'would_join.yml' if ansible_check_mode else 'join.yml' }}"
  loop: "{{ [rostra_batch_start] if rostra_host.certificate != 'valid' and not rostra_joined else [] }}"
  loop_control:
    loop_var: rostra_batch
  vars:
    rostra_keeps_node_key: "{{ rostra_host.certificate == 'expired' }}"

- name: Start the agent
  ansible.builtin.import_tasks: run.yml
  when: not rostra_joined

- name: Allow the agent to register its services
  ansible.builtin.import_tasks: rights.yml
