---
- name: Wait until all servers are healthy
  ansible.builtin.include_tasks: healthy.yml
  when: not rostra_only_dead
  vars:
    rostra_votes: false

- name: Remove the server {{ rostra_gone }}
  rostra.rostra.rostra_node:
    address: "{{ rostra_api }}"
    token_file: "{{ rostra_model.token_file }}"
    name: "{{ rostra_gone }}"
    state: absent
    force: true

- name: Explain how to clean up the host
  ansible.builtin.debug:
    msg: >-
      {{ rostra_gone }} is no longer a server, and its key is revoked.
      If its host is still up, list it in the inventory outside both groups, and clean it with rostra.rostra.destroy
      -e rostra_destroy=HOST
