---
# After a rebuild, the cluster does not know the token of an agent that joined, or got a new token, after the snapshot.
# It is created again with the secret that the agent has, so the agent is neither reconfigured nor restarted.
- name: Restore the agent's token if the snapshot lacks it
  module_defaults:
    group/rostra.rostra.rostra:
      address: "{{ rostra_api }}"
      token_file: "{{ rostra_token_file }}"
  block:
    - name: Copy the agent's token to a file in memory
      ansible.builtin.command:
        argv:
          - sh
          - -ec
          - umask 077; rm -f "$0"; runuser --user="$1" -- "$4" -I -c "$2" "$3" >"$0"
          - "{{ rostra_on_the_way }}"
          - "{{ rostra_user }}"
          - import json, sys; print(json.load(open(sys.argv[1]))["agent"])
          - "{{ rostra_data_dir }}/acl-tokens.json"
          - "{{ rostra_own_python }}"
      changed_when: false

    - name: Wait until the agent has reconnected
      ansible.builtin.command:
        argv: [rostra, acl, token, read, -self, "-token-file={{ rostra_on_the_way }}"]
      environment:
        CONSUL_HTTP_ADDR: "{{ rostra_api }}"
      register: rostra_own_token
      until: rostra_own_token.rc == 0 or 'ACL not found' in rostra_own_token.stderr
      retries: 8
      delay: 2
      changed_when: false
      failed_when: false
      no_log: true

    - name: Report an agent that finds no server
      ansible.builtin.assert:
        that: rostra_own_token.rc == 0 or 'ACL not found' in rostra_own_token.stderr
        quiet: true
        fail_msg: >-
          The servers are rebuilt, but {{ inventory_hostname }} has not reconnected: {{ rostra_own_token.stderr }}. If the servers
          have new addresses, run rostra.rostra.site, and then this play again

    - name: Create the token again
      when: rostra_own_token.rc != 0
      block:
        - name: Bring its secret to the first server
          ansible.builtin.include_tasks: hand_over.yml
          vars:
            rostra_handed:
              from: "{{ inventory_hostname }}"
              file: "{{ rostra_on_the_way }}"
              to: "{{ rostra_operator_host }}"
              as: "{{ rostra_on_the_way }}"

        - name: Create the policy for answering DNS queries
          rostra.rostra.rostra_acl_policy:
            name: rostra-agent-dns
            rules: 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" } query_prefix "" { policy = "read" }'
          delegate_to: "{{ rostra_operator_host }}"
          throttle: 1 # the hosts share it

        - name: Create the token
          rostra.rostra.rostra_acl_token:
            description: "agent of {{ rostra_node_name }}, created again on {{ now(utc=true, fmt='%Y-%m-%dT%H:%M:%SZ') }}"
            node_identities: ["{{ rostra_node_name | lower }}"]
            service_identities: "{{ rostra_all_services | map(attribute='name') | list }}"
            policies: [rostra-agent-dns]
            secret_file: "{{ rostra_on_the_way }}"
          delegate_to: "{{ rostra_operator_host }}"

  always:
    - name: Remove the copies of the secret
      ansible.builtin.file:
        path: "{{ rostra_on_the_way }}"
        state: absent
      delegate_to: "{{ item }}"
      loop: ["{{ inventory_hostname }}", "{{ rostra_operator_host }}"]
      changed_when: false

- name: Let it register its services
  ansible.builtin.include_tasks: rights.yml
