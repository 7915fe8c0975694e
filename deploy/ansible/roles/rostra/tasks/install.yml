---
- name: Create the service account
  when: rostra_host.account != [rostra_group, rostra_data_dir, '/usr/sbin/nologin']
  block:
    - name: Create the group
      ansible.builtin.group:
        name: "{{ rostra_group }}"
        system: true

    - name: Create the user
      ansible.builtin.user:
        name: "{{ rostra_user }}"
        group: "{{ rostra_group }}"
        system: true
        home: "{{ rostra_data_dir }}"
        create_home: false
        shell: /usr/sbin/nologin

- name: Create the data directory
  ansible.builtin.file:
    path: "{{ rostra_data_dir }}"
    state: directory
    owner: "{{ rostra_user }}"
    group: "{{ rostra_group }}"
    mode: "0700"

- name: Install this version from its wheels
  ansible.builtin.include_tasks: wheelhouse.yml
  when: not rostra_is_packaged

- name: Exempt the units from needrestart # also if that is installed later; the package has the same file
  ansible.builtin.copy:
    src: needrestart/rostra.conf
    dest: /etc/needrestart/conf.d/
    owner: root
    group: root
    mode: "0644"
    directory_mode: "0755"
  when: not rostra_is_packaged

- name: Create the package directory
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

- name: Find the active version
  ansible.builtin.stat:
    path: "{{ rostra_install_dir }}/current"
  register: rostra_current

- name: Mark the first installed version as healthy
  ansible.builtin.file:
    src: "{{ rostra_version }}"
    dest: "{{ rostra_install_dir }}/proven"
    state: link
    force: true
  when: not rostra_current.stat.exists

- name: Activate this version on a new host # upgrade.yml does it on a running host
  ansible.builtin.include_tasks: use.yml
  vars:
    rostra_used: "{{ rostra_version }}"
  when: not rostra_current.stat.exists

- name: Provide or remove the consul command
  ansible.builtin.import_tasks: consul_command.yml
  vars:
    rostra_wants_consul_link: "{{ rostra_consul_command }}"
