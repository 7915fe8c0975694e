---
- name: Copy the package
  ansible.builtin.copy:
    src: "{{ [rostra_model.here, rostra_model.package] | path_join }}"
    dest: "{{ rostra_model.install_dir }}/{{ rostra_model.version }}"
    owner: root
    group: root
    mode: "0644"
  when: rostra_model.is_packaged and rostra_host.needs_file

- name: Copy the packages of the cloud SDKs
  ansible.builtin.copy:
    src: "{{ [rostra_model.here, item.0] | path_join }}"
    dest: "{{ rostra_model.install_dir }}/{{ item.1 }}-{{ rostra_model.version }}"
    owner: root
    group: root
    mode: "0644"
  loop: "{{ rostra_model.cloud_packages | zip(rostra_model.addons) | list }}"
  when: rostra_host.needs_file

- name: Install Envoy
  ansible.builtin.include_tasks: envoy.yml
  when: rostra_host.needs_envoy_package

- name: Activate this version on a new host # upgrade.yml does it on a running host
  ansible.builtin.include_tasks: use.yml
  vars:
    rostra_used: "{{ rostra_model.version }}"
    rostra_is_first_use: true
  when: rostra_model.is_packaged and rostra_host.needs_activation

- name: Add the cloud SDKs to the active version
  ansible.builtin.command:
    argv: "{{ ['dpkg', '--install'] + rostra_model.addons | map('regex_replace', '$', '-' ~ rostra_model.version) | list }}"
    chdir: "{{ rostra_model.install_dir }}"
  changed_when: true
  when: rostra_host.needs_cloud_packages
