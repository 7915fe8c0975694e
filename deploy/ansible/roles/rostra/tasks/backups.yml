---
- name: Read the variables again # this role may have other parameters
  ansible.builtin.include_tasks: model.yml
  when: rostra_is_prepared is defined or rostra_renews_tokens | default(false)

- name: Prepare the host
  ansible.builtin.include_tasks: main.yml
  when: rostra_is_prepared is not defined and not rostra_renews_tokens | default(false)

- name: Create a private directory for snapshots
  ansible.builtin.file:
    path: "{{ rostra_model.backup_dir }}"
    state: directory
    owner: "{{ rostra_model.user }}"
    group: "{{ rostra_model.group }}"
    mode: "0700"

- name: Create this host's backup token
  ansible.builtin.include_tasks: token.yml
  vars:
    rostra_wanted:
      policy: rostra-backup
      rules: 'acl = "write"' # a snapshot has the tokens, so no lesser right will do
      file: "{{ rostra_model.backup_token_file }}"

- name: Find the number of snapshots to keep
  ansible.builtin.import_tasks: retention.yml

- name: Write the units
  ansible.builtin.template:
    src: "{{ item }}.j2"
    dest: /etc/systemd/system/{{ item }}
    owner: root
    group: root
    mode: "0644"
    validate: systemd-analyze verify %s:{{ item }}
  loop: [rostra-backup.service, rostra-backup.timer]

- name: Start the timer
  ansible.builtin.systemd_service:
    name: rostra-backup.timer
    enabled: true
    state: started
    daemon_reload: true
