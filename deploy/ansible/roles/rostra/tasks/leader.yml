---
- name: List the servers
  ansible.builtin.command:
    argv: [rostra, operator, raft, list-peers, "-token-file={{ rostra_model.token_file }}"]
  environment:
    CONSUL_HTTP_ADDR: "{{ rostra_api }}"
  register: rostra_peers
  changed_when: false
  check_mode: false
  when: inventory_hostname == rostra_site_runner

- name: Group the servers into leader and followers
  ansible.builtin.group_by:
    key: "{{ ('rostra_leaders_of_following_sites' if rostra_model.is_follower else 'rostra_leader') if rostra_leads else 'rostra_followers' }}"
  changed_when: false
  vars:
    rostra_leads: >-
      {{ hostvars[rostra_site_runner].rostra_peers.stdout_lines
      | select('search', '^' ~ (rostra_model.node_name | regex_escape) ~ ' .* leader ') | length > 0 }}
