---
- name: Import the cluster-wide data from Consul
  when: inventory_hostname == rostra_operator_host and rostra_consul.rc == 0
  block:
    - name: Copy keys, external nodes, intentions, queries and ACLs
      ansible.builtin.command:
        argv: "{{ rostra_model.migrate_cluster + ['-format=json'] }}"
      environment: &here
        ROSTRA_HTTP_ADDR: "{{ rostra_api }}"
      register: rostra_copied
      changed_when: (rostra_copied.stdout | from_json).Resources.values() | sum(attribute='Written') > 0
      failed_when: rostra_copied.rc not in [0, 2]

    - name: Compare Consul and Rostra # checks need a moment to run in Rostra too
      ansible.builtin.command:
        argv: "{{ rostra_model.migrate_cluster + ['-preview'] }}"
      environment: *here
      register: rostra_compared
      until: rostra_compared.rc == 0 or ansible_check_mode
      retries: 12 # an agent retries within 15 s once the tokens of its services are copied
      delay: 2
      changed_when: false
      failed_when: rostra_compared.rc not in [0, 2]
      check_mode: false

    - name: Show the differences
      ansible.builtin.debug:
        msg: "{{ rostra_compared.stdout_lines }}"

    - name: Require a complete copy before stopping Consul
      ansible.builtin.assert:
        that: not rostra_model.takes_over or rostra_compared.rc == 0
        quiet: true
        fail_msg: "The data differs, as listed above. Consul keeps running, and Rostra stays on its own ports"
