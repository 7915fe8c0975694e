---
# Takes servers out that the inventory does not name any more. With `rostra_only_dead` only those that do not answer.
- name: List the servers of the cluster
  ansible.builtin.command:
    argv: [rostra, operator, autopilot, state, -format=json, "-token-file={{ rostra_model.token_file }}"]
  environment:
    CONSUL_HTTP_ADDR: "{{ rostra_api }}"
  register: rostra_listed
  changed_when: false
  check_mode: false
  when: inventory_hostname == rostra_operator_host

- name: Remove servers that are not in the inventory
  when: inventory_hostname == rostra_operator_host
  vars:
    # All of the inventory, also those that this run leaves out, or that cannot be reached.
    rostra_wanted_servers: >-
      {{ rostra_model.site_servers | map('extract', rostra_fleet.node_names) | list
      + rostra_model.site_servers | map('extract', hostvars, 'inventory_hostname_short') | list }}
    rostra_now: "{{ rostra_listed.stdout | default('{}') | from_json }}"
    rostra_unwanted: "{{ (rostra_now.Servers | default({})).values() | rejectattr('Name', 'in', rostra_wanted_servers) | list }}"
  block:
    - name: Transfer leadership to a remaining server # no play opens a departing server's firewall to new servers
      ansible.builtin.command:
        argv: [rostra, operator, raft, transfer-leader, "-id={{ rostra_model.node_name }}", "-token-file={{ rostra_model.token_file }}"]
      environment:
        CONSUL_HTTP_ADDR: "{{ rostra_api }}"
      changed_when: true
      when: rostra_now.Leader in rostra_unwanted | map(attribute='ID')

    - name: Remove the servers, one at a time
      ansible.builtin.include_tasks: remove.yml
      loop: >-
        {{ (rostra_unwanted | rejectattr('NodeStatus', 'equalto', 'alive') if rostra_only_dead else rostra_unwanted)
        | map(attribute='Name') | sort }}
      loop_control:
        loop_var: rostra_gone
