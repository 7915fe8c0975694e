---
# Sets `rostra_trusted_cas`, which is empty on a host that is unreachable or has not joined a cluster.
- name: Read which cluster CAs this client trusts
  ansible.builtin.command:
    argv: [runuser, "--user={{ rostra_model.user }}", --, cat, "{{ rostra_model.data_dir }}/tls/trust.json"]
  register: rostra_trust
  changed_when: false
  failed_when: false
  check_mode: false
  ignore_unreachable: true

- name: Remember them
  ansible.builtin.set_fact:
    rostra_trusted_cas: "{{ (rostra_trust.stdout | from_json).anchors_pem | map('trim') | list if rostra_trust.rc | default(1) == 0 else [] }}"
