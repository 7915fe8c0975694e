---
- name: Copy the package
  ansible.builtin.copy:
    src: "{{ [rostra_here, rostra_package] | path_join }}"
    dest: "{{ rostra_install_dir }}/{{ rostra_version }}"
    owner: root
    group: root
    mode: "0644"
  when: rostra_is_packaged and rostra_host.needs_file

- name: Install Envoy
  ansible.builtin.include_tasks: envoy.yml
  when: rostra_host.needs_envoy_package

- name: Activate this version on a new host # upgrade.yml does it on a running host
  ansible.builtin.include_tasks: use.yml
  vars:
    rostra_used: "{{ rostra_version }}"
    rostra_is_first_use: true
  when: rostra_is_packaged and rostra_host.needs_activation
