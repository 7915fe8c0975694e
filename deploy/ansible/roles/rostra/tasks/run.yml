---
- name: Enable and start the units
  ansible.builtin.systemd_service:
    name: "{{ item }}"
    enabled: true
    state: started
    daemon_reload: true
  loop: "{{ rostra_units }}"

- name: Validate and reload the configuration
  ansible.builtin.command: # each time: an earlier run may have broken off before
    argv: # a reload by signal does not say that it was refused, and other files may lie beside ours
      - sh
      - -ec
      - rostra validate -quiet "$0"; systemctl reload rostra.service
      - "{{ rostra_config_dir }}"
  changed_when: false

- name: Remove the first-start configuration
  ansible.builtin.file:
    path: "{{ rostra_config_dir }}/first-start.json"
    state: absent
