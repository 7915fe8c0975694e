---
# The mesh CA reads connect.ca_config only once, so the lifetime is set through the API. Its other settings stay as they are.
- name: Apply rostra_leaf_cert_ttl
  when: inventory_hostname == rostra_site_runner and rostra_site_model.leaf_cert_ttl | length > 0
  delegate_to: "{{ rostra_operator_host }}"
  vars:
    rostra_ca_flags: ["-http-addr={{ rostra_api }}", "-token-file={{ rostra_model.token_file }}"]
  block:
    - name: Read the mesh CA's configuration
      ansible.builtin.command:
        argv: "{{ ['rostra', 'connect', 'ca', 'get-config'] + rostra_ca_flags }}"
      register: rostra_ca_config
      changed_when: ansible_check_mode and rostra_site_model.leaf_cert_ttl != (rostra_ca_config.stdout | from_json).Config.LeafCertTTL
      check_mode: false

    - name: Set the lifetime of leaf certificates
      ansible.builtin.command:
        argv: "{{ ['rostra', 'connect', 'ca', 'set-config', '-config-file=-'] + rostra_ca_flags }}"
        stdin: >-
          {{ rostra_ca_config.stdout | from_json | combine({'Config': {'LeafCertTTL': rostra_site_model.leaf_cert_ttl}}, recursive=true) | to_json }}
      when: rostra_site_model.leaf_cert_ttl != (rostra_ca_config.stdout | from_json).Config.LeafCertTTL
      changed_when: true
