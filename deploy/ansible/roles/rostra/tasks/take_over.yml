---
- name: Refuse to stop Consul before its data is copied
  ansible.builtin.assert:
    that: rostra_consul.rc != 0 or hostvars[rostra_operator_host].rostra_compared.rc | default(1) == 0
    quiet: true
    fail_msg: >-
      Consul was not stopped: {{ rostra_operator_host }} runs no Consul agent to copy keys, ACLs and intentions from. Name a server
      that does with -e rostra_operator_host=…, or, if an earlier run has copied them, stop {{ rostra_model.consul_unit }} here by hand

- name: Take over all checks # applied when the agent restarts; until then, services report to Consul
  ansible.builtin.command:
    argv: "{{ rostra_model.migrate_agent + ['-take-over'] }}"
  when: rostra_consul.rc == 0
  register: rostra_taken
  changed_when: not rostra_taken.stdout.startswith('Unchanged')

- name: Write the configuration with Consul's ports
  rostra.rostra.rostra_configure:
    installation: "{{ rostra_model.installation }}"
    config: "{{ rostra_agent_config | to_json }}"
    file: rostra.json.next
    max_feature_level: "{{ rostra_model.max_feature_level }}"
  when: rostra_consul.rc == 0

- name: Switch from Consul to Rostra
  when: rostra_consul.rc == 0 and not ansible_check_mode
  block:
    - name: Stop Consul and start Rostra on its ports # one task, because nothing listens in between
      ansible.builtin.command:
        argv:
          - sh
          - -ec
          - |
            cp -p "$2" "$2.former"
            systemctl stop rostra.service # it asks Consul about some checks, with a token, as long as Consul is there
            systemctl disable --now "$1"
            systemctl reset-failed "$1" || true # that is how it ends
            mv "$2.next" "$2"
            systemctl restart rostra.service
          - sh
          - "{{ rostra_model.consul_unit }}"
          - "{{ rostra_model.config_dir }}/rostra.json"
      changed_when: true

  rescue:
    - name: Roll back to Consul
      ansible.builtin.command:
        argv:
          - sh
          - -c
          - mv "$2.former" "$2"; systemctl stop rostra.service; systemctl enable --now "$1"; systemctl start rostra.service
          - sh
          - "{{ rostra_model.consul_unit }}"
          - "{{ rostra_model.config_dir }}/rostra.json"
      changed_when: true

    - name: Report the rollback
      ansible.builtin.fail:
        msg: "{{ inventory_hostname }} was rolled back to Consul: Rostra did not start on Consul's ports (journalctl -u rostra)"

- name: Remove the previous configuration
  ansible.builtin.file:
    path: "{{ rostra_model.config_dir }}/rostra.json.former"
    state: absent
