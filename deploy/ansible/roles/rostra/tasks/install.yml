---
- name: Make an account
  when: rostra_host.account != [rostra_group, rostra_data_dir, '/usr/sbin/nologin']
  block:
    - name: Make a group
      ansible.builtin.group:
        name: "{{ rostra_group }}"
        system: true

    - name: Make a user
      ansible.builtin.user:
        name: "{{ rostra_user }}"
        group: "{{ rostra_group }}"
        system: true
        home: "{{ rostra_data_dir }}"
        create_home: false
        shell: /usr/sbin/nologin

- name: Make a directory for the state
  ansible.builtin.file:
    path: "{{ rostra_data_dir }}"
    state: directory
    owner: "{{ rostra_user }}"
    group: "{{ rostra_group }}"
    mode: "0700"

- name: Install this version from its wheels
  ansible.builtin.include_tasks: wheelhouse.yml
  when: not rostra_is_packaged

- name: Make a directory for packages
  ansible.builtin.file:
    path: "{{ rostra_install_dir }}"
    state: directory
    owner: root
    group: root
    mode: "0755"
  when: rostra_is_packaged

- name: Copy the package
  ansible.builtin.copy:
    src: "{{ [rostra_here, rostra_package] | path_join }}"
    dest: "{{ rostra_install_dir }}/{{ rostra_version }}"
    owner: root
    group: root
    mode: "0644"
    force: false
  when: rostra_is_packaged

- name: Install Envoy
  ansible.builtin.include_tasks: envoy.yml
  when: rostra_envoy_package | length > 0

- name: See which version is the current one
  ansible.builtin.stat:
    path: "{{ rostra_install_dir }}/current"
  register: rostra_current

- name: Take the first version for proven
  ansible.builtin.file:
    src: "{{ rostra_version }}"
    dest: "{{ rostra_install_dir }}/proven"
    state: link
    force: true
  when: not rostra_current.stat.exists

- name: Take it into use on a new host # upgrade.yml does it where one runs
  ansible.builtin.include_tasks: use.yml
  vars:
    rostra_used: "{{ rostra_version }}"
  when: not rostra_current.stat.exists

- name: Provide or remove the consul command
  ansible.builtin.import_tasks: consul_command.yml
  vars:
    rostra_wants_consul_link: "{{ rostra_consul_command }}"
