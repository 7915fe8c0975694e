---
- name: Inspect the host
  rostra.rostra.rostra_host_info:
    python: "{{ '/usr/bin/python3' if rostra_is_packaged else rostra_python }}"
    installation: "{{ rostra_installation }}"
    envoy_package: "{{ rostra_envoy_package | basename }}"
    server: "{{ rostra_is_server }}"
  register: rostra_looked
