---
# The agent tokens of a secondary are local, so other sites treat them as anonymous. DNS therefore gets a global token, which
# can only read the catalog. `rostra_dns_token_suffix` distinguishes the temporary token of a rotation.
- name: Create this host's DNS token
  ansible.builtin.include_tasks: token.yml
  vars:
    rostra_purpose: "rostra-dns{{ rostra_dns_token_suffix | default('') }} on {{ rostra_model.node_name }}"
    rostra_wanted:
      policy: rostra-dns
      rules: 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" } query_prefix "" { policy = "read" }'
      file: "{{ rostra_dns_token_file }}{{ rostra_dns_token_suffix | default('') }}"

- name: Configure the agent with the DNS token # the secret stays on the host
  ansible.builtin.command:
    argv:
      - sh
      - -ec
      - |
        umask 027
        printf '{"acl": {"tokens": {"dns": "%s"}}}\n' "$(cat "$0")" >"$1.new"
        chgrp "$2" "$1.new"
        cmp -s "$1.new" "$1" || echo changed
        mv "$1.new" "$1"
        systemctl reload rostra.service
      - "{{ rostra_dns_token_file }}{{ rostra_dns_token_suffix | default('') }}"
      - "{{ rostra_dns_token_file }}.json"
      - "{{ rostra_model.group }}"
  register: rostra_dns_token_written
  changed_when: rostra_dns_token_written.stdout == 'changed'
