---
- name: Inspect the host
  rostra.rostra.rostra_host_info:
    python: "{{ '/usr/bin/python3' if rostra_model.is_packaged else rostra_model.python }}"
    installation: "{{ rostra_model.installation }}"
    envoy_package: "{{ rostra_model.envoy_package | basename }}"
    address: "{{ rostra_model.listen_address }}"
    listeners: "{{ rostra_model.listeners }}"
    server: "{{ rostra_model.is_server }}"
  register: rostra_looked
