---
- name: Start the units, or reload their configuration
  rostra.rostra.rostra_start:
    installation: "{{ rostra_model.installation }}"
    host: "{{ inventory_hostname }}"
    units: "{{ rostra_model.units }}"
