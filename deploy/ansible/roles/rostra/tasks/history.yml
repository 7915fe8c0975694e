---
# A prefix that leaves the variable stays enabled, because disabling it would delete its versions.
- name: Enable the history of keys
  delegate_to: "{{ rostra_operator_host }}"
  environment:
    CONSUL_HTTP_ADDR: "{{ rostra_api }}"
  vars:
    rostra_missing_prefixes: >-
      {{ rostra_site_model.history_prefixes
      | reject('in', (rostra_history.stdout | from_json).Prefixes | map(attribute='Prefix') | list) | list }}
  block:
    - name: List the prefixes that have history
      ansible.builtin.command:
        argv: [rostra, history, status, -format=json, "-token-file={{ rostra_model.token_file }}"]
      register: rostra_history
      changed_when: false
      check_mode: false

    - name: Report the prefixes that would get history
      ansible.builtin.debug:
        var: rostra_missing_prefixes
      changed_when: true
      when: ansible_check_mode and rostra_missing_prefixes | length > 0

    - name: Enable the other prefixes
      ansible.builtin.command:
        argv: [rostra, history, enable, "-token-file={{ rostra_model.token_file }}", --, "{{ item }}"]
        expand_argument_vars: false
      loop: "{{ rostra_missing_prefixes }}"
      register: rostra_enabled
      changed_when: "'already enabled' not in rostra_enabled.stdout | default('')"
