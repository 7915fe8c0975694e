---
- name: Create the configuration directory
  ansible.builtin.file:
    path: "{{ rostra_config_dir }}"
    state: directory
    owner: root
    group: "{{ rostra_group }}"
    mode: "0750"

- name: Check whether Rostra is installed
  ansible.builtin.stat:
    path: "{{ rostra_program }}"
  register: rostra_found

- name: Report that check mode stops here on a new host
  ansible.builtin.debug:
    msg: "{{ inventory_hostname }} is new: it would be configured, join the cluster and start"
  when: not rostra_found.stat.exists

- name: End check mode on a new host
  ansible.builtin.meta: end_host
  when: not rostra_found.stat.exists

- name: Choose the settings that only new hosts get
  ansible.builtin.import_tasks: host_defaults.yml

- name: Hold the feature level
  ansible.builtin.include_tasks: hold.yml
  when: rostra_max_feature_level | int > 0

- name: Read the previous configuration
  ansible.builtin.slurp:
    src: "{{ rostra_config_dir }}/rostra.json"
  register: rostra_previous_config
  failed_when: false # a new host has none
  no_log: true
  when: ansible_diff_mode

- name: Write the configuration
  ansible.builtin.template:
    src: rostra.json.j2
    dest: "{{ rostra_config_dir }}/rostra.json"
    owner: root
    group: "{{ rostra_group }}"
    mode: "0640"
    validate: "{{ rostra_program }} validate -quiet -config-format=json %s"
  diff: false # it would show secrets
  register: rostra_configured

- name: Show the changed settings # noqa: no-handler
  ansible.builtin.debug:
    msg: >-
      {{ rostra_previous_config.content | default('') | b64decode
      | rostra.rostra.rostra_changes(lookup('ansible.builtin.template', 'rostra.json.j2')) }}
  when: ansible_diff_mode and rostra_configured is changed

- name: Write the units # the package has the same
  ansible.builtin.template:
    src: "{{ item }}.j2"
    dest: /etc/systemd/system/{{ item }}
    owner: root
    group: root
    mode: "0644"
    validate: "{{ 'systemd-analyze verify %s:' ~ item if rostra_host.systemd >= 250 else omit }}" # older ones lack FILE:NAME
  loop: "{{ rostra_unit_files }}"
  when:
    - not rostra_is_packaged
    - rostra_host.units[item] | default('') != lookup('ansible.builtin.template', item ~ '.j2') | hash('sha256') # spares two modules
