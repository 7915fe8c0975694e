---
# Runs the file `rostra_live_tasks`. The host has `rostra_consul_token` only meanwhile, and only in memory.
- name: Run tasks that need Consul's management token
  block:
    - name: Give the token to the host
      ansible.builtin.copy:
        content: "{{ rostra_model.consul_token }}"
        dest: "{{ rostra_live_token_file }}"
        mode: "0600"
      when: rostra_model.consul_token | length > 0
      no_log: true
      diff: false
      changed_when: false
      check_mode: false

    - name: Run the tasks
      ansible.builtin.include_tasks: "{{ rostra_live_tasks }}"

  always:
    - name: Remove the token from the host
      ansible.builtin.file:
        path: "{{ rostra_live_token_file }}"
        state: absent
      when: rostra_model.consul_token | length > 0
      changed_when: false
      check_mode: false
