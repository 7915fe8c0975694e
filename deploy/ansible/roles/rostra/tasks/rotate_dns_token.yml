---
# The agent uses a temporary token while its DNS token is replaced, so no query fails.
- name: Check for a DNS token
  ansible.builtin.stat:
    path: "{{ rostra_dns_token_file }}.json"
    get_checksum: false
  register: rostra_dns_token

- name: Rotate the DNS token
  when: rostra_dns_token.stat.exists
  block:
    - name: Switch to a temporary DNS token
      ansible.builtin.include_tasks: dns_token.yml
      vars:
        rostra_dns_token_suffix: -temporary

    - name: Switch to a new DNS token
      ansible.builtin.include_tasks: dns_token.yml
      vars:
        rostra_renews_tokens: true

    - name: Delete the temporary DNS token
      ansible.builtin.include_tasks: ask_servers.yml
      vars:
        rostra_step: delete_described_tokens
        rostra_request:
          description: rostra-dns-temporary on {{ rostra_model.node_name }}

    - name: Remove its file
      ansible.builtin.file:
        path: "{{ rostra_dns_token_file }}-temporary"
        state: absent
