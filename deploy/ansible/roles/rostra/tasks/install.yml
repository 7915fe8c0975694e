---
- name: Copy the archive
  ansible.builtin.copy:
    src: "{{ rostra_preflight.choice.archive }}"
    dest: "{{ rostra_model.install_dir }}/wheels/"
    owner: root
    group: root
    mode: "0644"
    directory_mode: "0755"
  when: rostra_preflight.choice | length > 0 and not ansible_check_mode

- name: Install this version
  rostra.rostra.rostra_install:
    installation: "{{ rostra_model.installation }}"
    archive: "{{ rostra_preflight.choice.archive | default('') | basename }}"

- name: Install the Debian packages
  ansible.builtin.include_tasks: packages.yml
  when: rostra_model.is_packaged or rostra_host.needs_envoy_package
