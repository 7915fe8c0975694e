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
    argv: # earlier versions need a token for the first form, and a signal does not report an invalid file
      - sh
      - -ec
      - rostra reload -http-addr="$1" || { rostra validate -quiet "$0"; systemctl reload rostra.service; }
      - "{{ rostra_config_dir }}"
      - "{{ rostra_api }}"
  register: rostra_reloaded
  changed_when: false

- name: Report the settings that await a restart
  ansible.builtin.debug:
    msg: "{{ inventory_hostname }} needs a restart to apply {{ rostra_pending | join(', ') }}. Run the play rostra.rostra.restart"
  vars:
    rostra_pending: "{{ rostra_reloaded.stderr | default('') | regex_findall('[^ ]+(?= [(]needs a restart)|and [0-9]+ more') }}"
  when: rostra_pending | length > 0

- name: Remove the first-start configuration
  ansible.builtin.file:
    path: "{{ rostra_config_dir }}/first-start.json"
    state: absent
