---
- name: Copy the package
  ansible.builtin.copy:
    src: "{{ [rostra_model.here, rostra_model.package] | path_join }}"
    dest: "{{ rostra_model.install_dir }}/{{ rostra_model.version }}"
    owner: root
    group: root
    mode: "0644"
  when: rostra_model.is_packaged and rostra_host.needs_file

- name: Install Envoy
  ansible.builtin.include_tasks: envoy.yml
  when: rostra_host.needs_envoy_package

- name: Activate this version on a new host # upgrade.yml does it on a running host
  ansible.builtin.include_tasks: use.yml
  vars:
    rostra_used: "{{ rostra_model.version }}"
    rostra_is_first_use: true
  when: rostra_model.is_packaged and rostra_host.needs_activation
