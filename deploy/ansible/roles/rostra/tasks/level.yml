---
# Sets rostra_level: what all servers of the cluster know. It never falls. 0 where the servers do not say.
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
    rostra_level: "{{ (rostra_features.stdout | from_json).Level if rostra_features.rc | default(1) == 0 else 0 }}"
