---
- name: Inspect the host
  rostra.rostra.rostra_host_info:
    installation: "{{ rostra_model.installation }}"
    envoy_package: "{{ rostra_model.envoy_package | basename }}"
    address: "{{ rostra_model.listen_address }}"
    listeners: "{{ rostra_model.listeners }}"
  register: rostra_looked
