---
# Links this host's site with `rostra_other_site`, which must accept connections.
- name: Create a link token at {{ rostra_other_site }}
  ansible.builtin.include_tasks: link_token.yml

- name: Establish the link with {{ rostra_other_site }}
  ansible.builtin.command:
    argv: [rostra, link, establish, "-token-file={{ rostra_model.token_file }}", "-"]
    stdin: "{{ rostra_link_token.stdout }}"
  environment:
    CONSUL_HTTP_ADDR: "{{ rostra_api }}"
  register: rostra_established
  changed_when: true
  failed_when: false
  no_log: true

- name: Report a failure to establish the link
  ansible.builtin.assert:
    that: rostra_established.rc | default(1) == 0
    quiet: true
    fail_msg: "{{ rostra_model.datacenter }} could not link with {{ rostra_other_site }}: {{ rostra_established.stderr | default(rostra_established.msg) }}"
