---
- name: Copy the archive
  ansible.builtin.copy:
    src: "{{ rostra_choice.archive }}"
    dest: "{{ rostra_install_dir }}/wheels/"
    owner: root
    group: root
    mode: "0644"
    directory_mode: "0755"
  when: rostra_needs_archive and not ansible_check_mode

- name: Install this version
  rostra.rostra.rostra_install:
    installation: "{{ rostra_installation }}"
    source: "{{ rostra_choice if rostra_needs_archive else omit }}"

- name: Install the Debian packages
  ansible.builtin.include_tasks: packages.yml
  when: rostra_is_packaged or rostra_host.needs_envoy_package
