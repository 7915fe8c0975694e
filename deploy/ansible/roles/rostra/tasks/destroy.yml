---
- name: Leave the remaining cluster
  when: rostra_staying | length > 0
  vars:
    rostra_operator_host: "{{ rostra_staying | first | default(inventory_hostname) }}" # worked out also where none stays
    rostra_votes: false
  block:
    - name: Wait until all servers are healthy
      ansible.builtin.include_tasks: healthy.yml
      when: inventory_hostname in groups['rostra_servers']

    - name: Remove the node from the cluster
      ansible.builtin.include_tasks: ask_servers.yml
      vars:
        rostra_step: remove_nodes

- name: Delete the host's DNS token
  ansible.builtin.include_tasks: ask_servers.yml
  vars:
    rostra_step: delete_described_tokens
    rostra_asked_server: "{{ rostra_staying | first | default(inventory_hostname if rostra_model.is_server else rostra_operator_host) }}"
    rostra_request:
      description: rostra-dns on {{ rostra_model.node_name }}
    rostra_may_fail: true # the primary may be unreachable, and the token's only copy is deleted below
  when: rostra_model.is_follower and (rostra_staying | length > 0 or rostra_model.is_server or rostra_operator_host in rostra_members)

- name: Remove DNS forwarding
  ansible.builtin.include_role:
    name: rostra.rostra.rostra_dns
  vars:
    rostra_dns_state: absent

- name: Remove the Prometheus configuration
  ansible.builtin.include_role:
    name: rostra.rostra.rostra_monitoring
    tasks_from: absent.yml

- name: Remove the redirects to transparent proxies
  ansible.builtin.shell:
    cmd: |
      for unit in /etc/systemd/system/rostra-redirect-*.service; do
        rostra connect redirect-traffic -undo -proxy-outbound-port="$(basename "${unit##*-}" .service)" || exit
      done
    removes: /etc/systemd/system/rostra-redirect-*.service

- name: Find the units
  ansible.builtin.find:
    paths: /etc/systemd/system
    patterns: 'rostra(-server|-proxies|-firewall|-ports|-backup)?[.](service|timer)([.]d)?$'
    use_regex: true
    file_type: any
  register: rostra_found_units

- name: Stop the units
  ansible.builtin.systemd_service:
    name: "{{ item | basename }}"
    state: stopped
    enabled: false
  loop: "{{ rostra_found_units.files | map(attribute='path') | select('search', '[.](service|timer)$') | reject('search', '@') | sort }}"

- name: Close the ports in firewalld
  rostra.rostra.rostra_firewalld:
    ports: []
    record: "{{ rostra_model.config_dir }}/firewalld.ports"

- name: Remove the consul command
  ansible.builtin.command:
    argv: [find, /usr/local/bin/consul, -maxdepth, "0", -lname, "{{ rostra_model.program }}", -print, "{{ '-true' if ansible_check_mode else '-delete' }}"]
  register: rostra_consul_link
  changed_when: rostra_consul_link.stdout | length > 0
  failed_when: false # there may be none
  check_mode: false

- name: Remove the package
  ansible.builtin.command:
    argv: [apt-get, purge, --yes, rostra]
    removes: /var/lib/dpkg/info/rostra.list

- name: Remove Envoy
  ansible.builtin.command:
    argv: [dpkg, --purge, rostra-envoy]
    removes: /var/lib/dpkg/info/rostra-envoy.list

- name: Remove the exemption from needrestart
  ansible.builtin.shell:
    cmd: rm needrestart/conf.d/rostra.conf && rmdir --parents --ignore-fail-on-non-empty needrestart/conf.d
    chdir: /etc
    removes: /etc/needrestart/conf.d/rostra.conf

- name: Remove all files
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: "{{ (rostra_model.traces + rostra_found_units.files | map(attribute='path')) | select('search', rostra_own_path) }}"

- name: Keep the backups
  ansible.builtin.include_tasks: keep_backups.yml
  when: rostra_model.backup_dir is search(rostra_own_path)

- name: Check whether the token directory is empty
  ansible.builtin.find:
    paths: "{{ rostra_model.token_file | dirname }}"
    file_type: any
    hidden: true
  register: rostra_tokens

- name: Remove the token directory
  ansible.builtin.file:
    path: "{{ rostra_model.token_file | dirname }}"
    state: absent
  when: rostra_tokens.files | length == 0

- name: Reload systemd
  ansible.builtin.command: "{{ item }}"
  loop:
    - systemctl daemon-reload # noqa: command-instead-of-module
    - systemctl reset-failed rostra* # noqa: command-instead-of-module
  changed_when: false

- name: Remove the user
  ansible.builtin.user:
    name: "{{ rostra_model.user }}"
    state: absent

- name: Remove the group
  ansible.builtin.group:
    name: "{{ rostra_model.group }}"
    state: absent
