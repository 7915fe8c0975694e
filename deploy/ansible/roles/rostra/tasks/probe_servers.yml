---
- name: Find the servers that belong to a cluster
  ansible.builtin.stat:
    path: "{{ rostra_model.data_dir }}/tls/issued.pem"
    get_checksum: false
    get_mime: false
    get_attributes: false
  delegate_to: "{{ item }}"
  loop: "{{ rostra_play_sites | map('extract', rostra_model.servers_by_site) | flatten }}"
  run_once: true
  ignore_unreachable: true
  # A task that runs once needs this too, or an unreachable server fails all hosts.
  ignore_errors: true # noqa: ignore-errors
  failed_when: false
  register: rostra_states

- name: Record the servers that cannot be reached
  ansible.builtin.set_fact:
    rostra_down_servers: "{{ rostra_states.results | rejectattr('stat', 'defined') | map(attribute='item') | list }}"
  run_once: true
