---
# Sets rostra_level: what all servers of the cluster know. It never falls. 0 where the servers do not say.
# Also sets rostra_coming_level: the highest level that all servers have allowed in this run, which the leader sets at once.
- name: Read the cluster's feature level
  ansible.builtin.command:
    argv: [rostra, operator, feature, list, -format=json, "-token-file={{ rostra_model.token_file }}"]
  environment:
    CONSUL_HTTP_ADDR: "{{ rostra_api }}"
  delegate_to: "{{ rostra_operator_host }}"
  register: rostra_features
  changed_when: false
  failed_when: false
  when: rostra_model.is_server

- name: Record the feature level
  ansible.builtin.set_fact:
    rostra_level: "{{ rostra_listed.Level }}"
    rostra_coming_level: "{{ [rostra_coming_level | default(0) | int, rostra_listed.Level, rostra_allowed | min | default(0)] | max }}"
  vars:
    rostra_listed: "{{ rostra_features.stdout | from_json if rostra_features.rc | default(1) == 0 else {'Level': 0, 'Servers': []} }}"
    rostra_allowed: "{{ rostra_listed.Servers | map(attribute='Level') | list + rostra_listed.Servers | map(attribute='MaxLevel') | select | list }}"
