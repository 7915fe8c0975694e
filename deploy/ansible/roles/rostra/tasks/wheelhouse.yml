---
- name: Create the directory for this version
  ansible.builtin.file:
    path: "{{ rostra_install_dir }}/{{ rostra_version }}/wheels"
    state: directory
    owner: root
    group: root
    mode: "0755"
  when: not rostra_host.has_version

- name: Install this version
  when: not rostra_host.has_version and not ansible_check_mode
  block:
    - name: Copy the wheels
      ansible.builtin.unarchive:
        src: "{{ [rostra_here, rostra_wheelhouse] | path_join }}"
        dest: "{{ rostra_install_dir }}/{{ rostra_version }}/wheels"
        owner: root
        group: root

    - name: Create a virtual environment
      ansible.builtin.command:
        cmd: /usr/bin/python3 -m venv {{ rostra_install_dir }}/{{ rostra_version }}
        creates: "{{ rostra_install_dir }}/{{ rostra_version }}/bin/pip"

    - name: Install from the wheels
      ansible.builtin.command:
        argv:
          - "{{ rostra_install_dir }}/{{ rostra_version }}/bin/pip"
          - install
          - --quiet
          - --disable-pip-version-check
          - --no-index
          - --no-cache-dir
          - --find-links={{ rostra_install_dir }}/{{ rostra_version }}/wheels
          - rostra
      changed_when: true

    - name: Remove the wheels
      ansible.builtin.file:
        path: "{{ rostra_install_dir }}/{{ rostra_version }}/wheels"
        state: absent

    - name: Mark the installation as complete
      ansible.builtin.copy:
        dest: "{{ rostra_install_dir }}/{{ rostra_version }}/complete"
        content: ""
        owner: root
        group: root
        mode: "0644"

- name: Put the command on the path
  ansible.builtin.file:
    src: "{{ rostra_program }}"
    dest: /usr/local/bin/rostra
    state: link
    follow: false
    force: true
