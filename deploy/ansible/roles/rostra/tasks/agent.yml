---
- name: Prepare the host
  ansible.builtin.include_tasks: main.yml
  when: rostra_is_prepared is not defined

- name: Run the agent
  ansible.builtin.import_tasks: client.yml
