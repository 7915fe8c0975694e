---
- name: Configure this server to bootstrap a cluster
  ansible.builtin.copy:
    dest: "{{ rostra_model.config_dir }}/first-start.json"
    content: '{"bootstrap": true}'
    owner: root
    group: "{{ rostra_model.group }}"
    mode: "0640"

- name: Start the first server
  ansible.builtin.include_tasks: run.yml
