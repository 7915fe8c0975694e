---
- name: Write the configuration and units
  rostra.rostra.rostra_configure:
    installation: "{{ rostra_installation }}"
    config: "{{ rostra_agent_config | to_json }}"
    units: "{{ {} if rostra_is_packaged else rostra_unit_texts }}" # the package has the same
    verifies_units: "{{ rostra_host.systemd >= 250 }}"
    max_feature_level: "{{ rostra_max_feature_level }}"
    is_upgrade: "{{ rostra_is_upgrade | default(false) }}"
  register: rostra_configured
