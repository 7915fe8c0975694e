---
# Sets `rostra_link_token.stdout` to a token with which this host's site can link with `rostra_other_site`, once.
- name: Create a link token
  ansible.builtin.command:
    argv: [rostra, link, create, -ttl=15m, "-token-file={{ rostra_model.token_file }}", "{{ rostra_model.datacenter }}"]
  environment:
    CONSUL_HTTP_ADDR: "{{ rostra_api }}"
  delegate_to: "{{ rostra_operators[rostra_other_site] }}"
  register: rostra_link_token
  changed_when: true
  failed_when: false
  no_log: true

- name: Report a failure to create the link token
  ansible.builtin.assert:
    that: rostra_link_token.rc | default(1) == 0
    quiet: true
    fail_msg: "{{ rostra_other_site }} could not create a link token: {{ rostra_link_token.stderr | default(rostra_link_token.msg) }}"
