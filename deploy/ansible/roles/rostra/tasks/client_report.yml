---
# Sets `rostra_client_report`, which `rostra recover compare` reads.
- name: Ask the client for its services and intentions
  ansible.builtin.uri:
    url: http://agent/v1/internal/recovery-report
    unix_socket: "{{ rostra_api | replace('unix://', '') }}"
  register: rostra_asked_client
  failed_when: false
  check_mode: false
  ignore_unreachable: true

- name: Remember its report
  ansible.builtin.set_fact:
    rostra_client_report: "{{ rostra_asked_client.json | default({'Node': inventory_hostname, 'Error': rostra_why_not}) }}"
  vars:
    rostra_why_not: >-
      {{ 'the host is unreachable' if rostra_asked_client.unreachable | default(false) else 'the agent does not respond' }}
