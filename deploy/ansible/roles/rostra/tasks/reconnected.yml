---
# After a rebuild, the cluster does not know the token of an agent that joined, or got a new token, after the snapshot.
# It is created again with the secret that the agent has, so the agent is neither reconfigured nor restarted.
- name: Restore the agent's token if the snapshot lacks it
  block:
    - name: Copy the agent's token to a file in memory
      ansible.builtin.command:
        argv:
          - sh
          - -ec
          - umask 077; rm -f "$0"; runuser --user="$1" -- "$4" -I -c "$2" "$3" >"$0"
          - "{{ rostra_on_the_way }}"
          - "{{ rostra_model.user }}"
          - import json, sys; print(json.load(open(sys.argv[1]))["agent"])
          - "{{ rostra_model.data_dir }}/acl-tokens.json"
          - "{{ rostra_model.own_python }}"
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
      ansible.builtin.include_tasks: restore_agent_token.yml
      when: rostra_own_token.rc != 0

  always:
    - name: Remove the copy of the secret
      ansible.builtin.file:
        path: "{{ rostra_on_the_way }}"
        state: absent
      changed_when: false

- name: List the services that were imported from Consul
  ansible.builtin.import_tasks: inspect.yml

- name: Check that no undefined variable removes something
  rostra.rostra.rostra_inventory:
    step: check_losses

- name: Let it register its services
  ansible.builtin.import_tasks: rights.yml
