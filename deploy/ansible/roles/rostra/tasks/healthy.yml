---
- name: Wait until all servers are healthy
  block:
    - name: Wait until all servers are healthy, and this one votes
      ansible.builtin.command:
        argv: [rostra, operator, autopilot, state, -format=json, "-token-file={{ rostra_token_file }}"]
      environment:
        CONSUL_HTTP_ADDR: "{{ rostra_api }}"
      register: rostra_health
      until: >-
        rostra_health.rc == 0 and (rostra_health.stdout | from_json).Healthy
        and (not rostra_votes or (rostra_health.stdout | from_json).Servers.values()
        | selectattr('Name', 'equalto', rostra_node_name) | map(attribute='ID')
        | intersect((rostra_health.stdout | from_json).Voters) | length > 0)
      retries: 60
      delay: 1
      changed_when: false
      check_mode: false
      delegate_to: "{{ inventory_hostname if rostra_votes else rostra_operator_host }}"

  rescue:
    - name: Report the unhealthy server
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }}: after one minute, {{ (rostra_ill | join(', ') ~ ' is not healthy') if rostra_ill else
          rostra_health.stderr | default('', true) or 'this server is not a voter' }}. Check its log
          (journalctl -u rostra-server), restore or remove it (rostra force-leave), and run the play again
      vars:
        rostra_ill: >-
          {{ (rostra_health.stdout | default('{}', true) | from_json).Servers | default({}) | dict2items
          | map(attribute='value') | rejectattr('Healthy') | map(attribute='Name') | list }}
