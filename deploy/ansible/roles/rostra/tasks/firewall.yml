---
# Before anything listens.
- name: List the current servers # including those that are about to leave
  ansible.builtin.command:
    argv: [rostra, operator, raft, list-peers, "-token-file={{ rostra_model.token_file }}"]
  environment:
    CONSUL_HTTP_ADDR: "{{ rostra_api }}"
  delegate_to: "{{ item }}"
  loop: "{{ rostra_play_operators }}"
  run_once: true
  ignore_unreachable: true
  # A task that runs once needs this too, or an unreachable server fails all hosts.
  ignore_errors: true # noqa: ignore-errors
  register: rostra_peers_now
  changed_when: false
  failed_when: false
  check_mode: false

- name: Restrict the cluster's ports to its nodes
  when: rostra_model.firewall
  block:
    - name: Write the firewall rules and their unit
      ansible.builtin.template:
        src: "{{ item.key }}.j2"
        dest: "{{ item.value }}/{{ item.key }}"
        owner: root
        group: root
        mode: "0644"
      loop: "{{ {'firewall.nft': rostra_model.config_dir, 'rostra-firewall.service': '/etc/systemd/system'} | dict2items }}"

    - name: Load the firewall rules
      ansible.builtin.systemd_service:
        name: rostra-firewall.service
        enabled: true
        state: reloaded # each time, and in one step: an earlier run may have broken off before
        daemon_reload: true
      changed_when: false
      when: not ansible_check_mode

- name: Remove the firewall rules
  when: not rostra_model.firewall and rostra_host.has_rules
  block:
    - name: Unload the firewall rules
      ansible.builtin.systemd_service:
        name: rostra-firewall.service
        enabled: false
        state: stopped

    - name: Delete the firewall files
      ansible.builtin.file:
        path: "{{ item }}"
        state: absent
      loop: ["{{ rostra_model.config_dir }}/firewall.nft", /etc/systemd/system/rostra-firewall.service]
