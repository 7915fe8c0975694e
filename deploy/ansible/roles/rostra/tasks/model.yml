---
# Sets `rostra_model`, which has this host's variables without their prefix, in their types. It lacks those that are invalid.
- name: Read this host's variables
  rostra.rostra.rostra_inventory:
    step: read_host
  register: rostra_model
  no_log: true
