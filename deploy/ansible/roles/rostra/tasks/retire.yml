---
# Takes servers out that the inventory does not name any more. With `rostra_only_dead` only those that do not answer.
- name: Record this server's node name
  ansible.builtin.set_fact:
    rostra_called: "{{ rostra_node_name }}"

- name: List the servers of the cluster
  ansible.builtin.command:
    argv: [rostra, operator, autopilot, state, -format=json, "-token-file={{ rostra_token_file }}"]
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
      {{ rostra_site_servers | map('split', '.') | map('first') | list
      + rostra_site_servers | map('extract', hostvars) | selectattr('rostra_node_name', 'defined')
      | map(attribute='rostra_node_name') | list + ansible_play_hosts | map('extract', hostvars, 'rostra_called') | list }}
    rostra_now: "{{ rostra_listed.stdout | default('{}') | from_json }}"
    rostra_unwanted: "{{ (rostra_now.Servers | default({})).values() | rejectattr('Name', 'in', rostra_wanted_servers) | list }}"
  block:
    - name: Transfer leadership to a remaining server # no play opens a departing server's firewall to new servers
      ansible.builtin.command:
        argv: [rostra, operator, raft, transfer-leader, "-id={{ rostra_node_name }}", "-token-file={{ rostra_token_file }}"]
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
