---
# Before anything listens.
- name: Let nobody but nodes reach the cluster's ports
  when: rostra_firewall | bool
  block:
    - name: See which servers there are # also those that are to leave
      ansible.builtin.command:
        argv: [rostra, operator, raft, list-peers, "-token-file={{ rostra_token_file }}"]
      environment:
        CONSUL_HTTP_ADDR: "{{ rostra_api }}"
      delegate_to: "{{ rostra_operator_host }}"
      run_once: true
      register: rostra_peers_now
      changed_when: false
      failed_when: false
      check_mode: false

    - name: Write the rules, and what loads them
      ansible.builtin.template:
        src: "{{ item.key }}.j2"
        dest: "{{ item.value }}/{{ item.key }}"
        owner: root
        group: root
        mode: "0644"
      loop: "{{ {'firewall.nft': rostra_config_dir, 'rostra-firewall.service': '/etc/systemd/system'} | dict2items }}"

    - name: Load them
      ansible.builtin.systemd_service:
        name: rostra-firewall.service
        enabled: true
        state: reloaded # each time, and in one step: an earlier run may have broken off before
        daemon_reload: true
      changed_when: false
      when: not ansible_check_mode

- name: Take them back
  when: not rostra_firewall | bool and rostra_host.has_rules
  block:
    - name: Remove them from the kernel
      ansible.builtin.systemd_service:
        name: rostra-firewall.service
        enabled: false
        state: stopped

    - name: Remove them from the disk
      ansible.builtin.file:
        path: "{{ item }}"
        state: absent
      loop: ["{{ rostra_config_dir }}/firewall.nft", /etc/systemd/system/rostra-firewall.service]
