---
- name: Prepare the host
  ansible.builtin.include_tasks: main.yml
  when: rostra_is_prepared is not defined

- name: Check whether the host belongs to a cluster
  ansible.builtin.stat:
    path: "{{ rostra_data_dir }}/tls/issued.pem"
  register: rostra_state

- name: Join the cluster
  ansible.builtin.include_tasks: join.yml
  when: not rostra_state.stat.exists

- name: Start the agent
  ansible.builtin.include_tasks: run.yml

- name: Allow the agent to register its services
  ansible.builtin.include_tasks: rights.yml
