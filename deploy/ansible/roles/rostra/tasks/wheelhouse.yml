---
- name: Install this version
  when: not rostra_host.has_version or (rostra_envoy | bool and not rostra_host.has_envoy)
  block:
    - name: Create the directory for this version
      ansible.builtin.file:
        path: "{{ rostra_install_dir }}/{{ rostra_version }}"
        state: directory
        owner: root
        group: root
        mode: "0755"

    - name: Copy the wheels
      ansible.builtin.copy:
        src: "{{ rostra_choice.archive }}"
        dest: "{{ rostra_install_dir }}/wheelhouse"
        owner: root
        group: root
        mode: "0644"
      when: not ansible_check_mode

    - name: Install from the wheels
      ansible.builtin.command:
        argv:
          - sh
          - -c
          - "{{ lookup('ansible.builtin.file', 'install.sh') }}"
          - install.sh
          - "{{ rostra_install_dir }}"
          - "{{ rostra_version }}"
          - "{{ rostra_choice.python }}"
          - "{{ 'envoy' if rostra_envoy | bool else '' }}"
        expand_argument_vars: false
      changed_when: true

- name: Make this version readable # earlier releases of the role installed it with the host's umask
  ansible.builtin.file:
    path: "{{ rostra_install_dir }}/{{ rostra_version }}"
    mode: a+rX
    recurse: true
    follow: false
  when: rostra_host.has_private_version

- name: Put the command on the path # on RHEL, sudo does not search /usr/local/bin
  ansible.builtin.file:
    src: "{{ rostra_program }}"
    dest: "{{ item }}/rostra"
    state: link
    follow: false
    force: true
  loop: "{{ ['/usr/local/bin'] + ([] if rostra_host.searches_usr_local else ['/usr/bin']) }}"
