---
- name: Read the variables again # this role may have other parameters
  ansible.builtin.include_tasks: model.yml
  when: rostra_is_prepared is defined

- name: Inspect the host again # another role may have made it a member
  ansible.builtin.include_tasks: inspect.yml
  when: rostra_is_prepared is defined

- name: Prepare the host
  ansible.builtin.include_tasks: main.yml
  when: rostra_is_prepared is not defined

- name: Run the agent
  ansible.builtin.import_tasks: client.yml
