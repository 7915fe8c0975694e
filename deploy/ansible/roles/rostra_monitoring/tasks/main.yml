---
- name: Find the Prometheus configuration
  ansible.builtin.stat:
    path: "{{ rostra_monitoring_config }}"
  register: rostra_monitoring_here

- name: Require Prometheus
  ansible.builtin.assert:
    that: rostra_monitoring_here.stat.exists
    quiet: true
    fail_msg: "{{ inventory_hostname }} has no {{ rostra_monitoring_config }}: install Prometheus, or set rostra_monitoring_config"

- name: Create the directory for Rostra's Prometheus files
  ansible.builtin.file:
    path: "{{ rostra_monitoring_dir }}"
    state: directory
    owner: root
    group: "{{ rostra_monitoring_user }}"
    mode: "0750"

- name: Read the variables
  ansible.builtin.include_role:
    name: rostra.rostra.rostra
    tasks_from: model.yml

- name: Create a read-only token
  ansible.builtin.include_role:
    name: rostra.rostra.rostra
    tasks_from: token.yml
  vars:
    rostra_calls_alone: true
    rostra_wanted:
      policy: rostra-monitoring
      rules: 'agent_prefix "" { policy = "read" } node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
      file: "{{ rostra_monitoring_dir }}/token"
      owner: "{{ rostra_monitoring_user }}"
      group: "{{ rostra_monitoring_user }}"

- name: Read the cluster CA's certificates
  ansible.builtin.command: # nothing else of the file: the agent's user could make it a link to a secret
    argv: [sed, -n, "/BEGIN CERTIFICATE/,/END CERTIFICATE/p", "{{ rostra_monitoring_ca }}"] # noqa: command-instead-of-module
  register: rostra_monitoring_anchors
  changed_when: false
  check_mode: false

- name: Write the cluster CA's certificates
  ansible.builtin.copy:
    content: "{{ rostra_monitoring_anchors.stdout }}\n"
    dest: "{{ rostra_monitoring_dir }}/ca.pem"
    owner: root
    group: "{{ rostra_monitoring_user }}"
    mode: "0640"

- name: Write the scrape jobs and alerts
  ansible.builtin.copy:
    dest: "{{ rostra_monitoring_dir }}/{{ item }}"
    content: "{{ lookup('ansible.builtin.file', item, rstrip=false) | replace('127.0.0.1:8500', rostra_monitoring_agent) }}"
    owner: root
    group: "{{ rostra_monitoring_user }}"
    mode: "0640"
  loop: [scrape.yml, rules.yml, prometheus.yml]

- name: Validate the files with promtool
  ansible.builtin.command:
    argv: [promtool, check, config, "{{ rostra_monitoring_dir }}/prometheus.yml"]
  register: rostra_monitoring_checked
  changed_when: false
  failed_when: false

- name: Report a validation failure
  ansible.builtin.assert:
    that: ansible_check_mode or rostra_monitoring_checked.rc | default(1) == 0
    quiet: true
    fail_msg: >-
      {{ inventory_hostname }}: promtool says: {{ rostra_monitoring_checked.stderr | default(rostra_monitoring_checked.msg, true) }}.
      Debian's package lacks Consul service discovery: install an upstream build of Prometheus 2.43 or later

- name: Read the Prometheus configuration
  ansible.builtin.slurp:
    src: "{{ rostra_monitoring_config }}"
  register: rostra_monitoring_given
  no_log: true

- name: Include Rostra's files in the Prometheus configuration
  ansible.builtin.template:
    src: prometheus.yml.j2
    dest: "{{ rostra_monitoring_config }}"
    mode: "{{ rostra_monitoring_here.stat.mode }}"
    backup: true
  diff: false

- name: Reload Prometheus
  ansible.builtin.command: # each time: an earlier run may have broken off before
    cmd: systemctl reload {{ rostra_monitoring_service }} # noqa: command-instead-of-module
  changed_when: false
