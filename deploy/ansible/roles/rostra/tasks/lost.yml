---
# Is there a leader anywhere? Clients are asked as well: they may reach servers that the controller does not.
- name: See whether the host answers
  ansible.builtin.ping:
  register: rostra_ping
  ignore_unreachable: true

- name: Set unreachable hosts apart
  ansible.builtin.group_by:
    key: "{{ 'rostra_silent' if rostra_ping.unreachable | default(false) else 'rostra_answering' }}"
  changed_when: false

- name: Query the leader
  ansible.builtin.uri:
    url: http://agent/v1/status/leader
    unix_socket: "{{ rostra_api | replace('unix://', '') }}"
    return_content: true
  register: rostra_leader
  until: rostra_leader.json | default('') | length > 0
  retries: 10 # an election takes less
  delay: 1
  failed_when: false
  check_mode: false
  when: rostra_ping.unreachable is not defined

- name: Remember whether there is a leader
  ansible.builtin.set_fact:
    rostra_is_led: >-
      {{ ansible_play_hosts | map('extract', hostvars, 'rostra_leader') | selectattr('json', 'defined')
      | map(attribute='json') | select | length > 0 }}
  run_once: true
