---
# A reload does not replace the main process of rostra-proxies.service. Sets `rostra_earlier_proxies` to what that costs, or "".
- name: Read the agent's conditions
  ansible.builtin.uri:
    url: http://localhost/v1/agent/conditions
    unix_socket: "{{ rostra_model.data_dir }}/agent.sock"
    use_proxy: false
    status_code: [200, 404] # an earlier release has none
  register: rostra_conditions
  check_mode: false

- name: Find the problems that an earlier release of the proxies causes
  ansible.builtin.set_fact:
    rostra_earlier_proxies: >-
      {{ rostra_conditions.json.Conditions | default([]) | map(attribute='Problem') | select('search', 'proxies` still runs an earlier') | join }}

- name: Report that the proxies need a restart
  ansible.builtin.debug:
    msg: >-
      {{ inventory_hostname }} needs a restart of its proxies: {{ rostra_earlier_proxies }}. That closes the host's mesh connections
      once. The play rostra.rostra.restart does it with -e rostra_restart_proxies=true
  when: rostra_earlier_proxies | length > 0
