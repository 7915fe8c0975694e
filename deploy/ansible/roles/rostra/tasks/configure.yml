---
- name: Write the configuration and units
  rostra.rostra.rostra_configure:
    installation: "{{ rostra_model.installation }}"
    config: "{{ rostra_agent_config | to_json }}"
    units: "{{ dict(rostra_model.unit_files | zip(query('ansible.builtin.template', *(rostra_model.unit_files | map('regex_replace', '$', '.j2'))))) }}"
    verifies_units: "{{ rostra_host.systemd >= 250 }}"
    max_feature_level: "{{ rostra_model.max_feature_level }}"
  register: rostra_configured
