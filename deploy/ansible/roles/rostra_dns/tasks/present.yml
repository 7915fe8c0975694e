---
- name: Configure the resolver
  ansible.builtin.command:
    argv: >-
      {{ ['rostra', 'dns', 'setup', '-format=json', '-dns-addr=127.0.0.1:' ~ rostra_dns_port, '-domain=' ~ rostra_dns_domain]
      + (['-resolver=' ~ rostra_dns_resolver] if rostra_dns_resolver else []) + ([] if ansible_check_mode else ['-apply']) }}
  environment:
    PATH: /usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
  register: rostra_dns_told
  changed_when: (rostra_dns_told.stdout | from_json).Changed if rostra_dns_told.rc == 0 else ansible_check_mode
  failed_when: false
  check_mode: false

- name: Report a failure to configure the resolver
  ansible.builtin.assert:
    that: rostra_dns_told.rc == 0 or (ansible_check_mode and rostra_dns_lacks_command)
    quiet: true
    fail_msg: >-
      {{ inventory_hostname }}: {{ '`rostra dns setup` is not available: run the play site or upgrade first'
      if rostra_dns_lacks_command else rostra_dns_told.stderr | default('') }}
  vars:
    # 2: there is no such program; 127: it has no such command. A check may come before the installation.
    rostra_dns_lacks_command: "{{ rostra_dns_told.rc in [2, 127] }}"

- name: Look up the servers in DNS # the agent's DNS token must be able to read them
  ansible.builtin.command:
    argv: [getent, hosts, "consul.service.{{ rostra_dns_domain }}"]
  register: rostra_dns_found
  until: rostra_dns_found.rc == 0
  retries: 10
  delay: 1
  changed_when: false
  failed_when: false
  when: not ansible_check_mode

- name: Report a failed lookup
  ansible.builtin.assert:
    that: ansible_check_mode or rostra_dns_found.rc == 0
    quiet: true
    fail_msg: >-
      {{ inventory_hostname }} forwards to its agent, but cannot resolve consul.service.{{ rostra_dns_domain }}.
      To see why, run: dig TXT _explain.consul.service.{{ rostra_dns_domain }}
