---
- name: Probe the servers
  ansible.builtin.import_tasks: probe_servers.yml

- name: Inspect the host
  ansible.builtin.import_tasks: inspect.yml

# A task that runs once needs ignore_errors, or an unreachable server fails all hosts.
- name: Find the objects that an undefined variable would delete
  rostra.rostra.rostra_content:
    address: "{{ rostra_api }}"
    token_file: "{{ rostra_model.token_file }}"
    content: "{{ item.content | to_json }}"
  loop: "{{ rostra_fleet.undefined_content }}"
  loop_control:
    label: "{{ item.content.undefined | join(', ') }}"
  delegate_to: "{{ rostra_operators[item.site] if item is defined else inventory_hostname }}"
  register: rostra_previewed_deletions
  run_once: true
  check_mode: true
  diff: false
  changed_when: false
  failed_when: false
  ignore_unreachable: true
  ignore_errors: true # noqa: ignore-errors

- name: Read the firewall rules of the servers outside the run
  ansible.builtin.slurp:
    src: "{{ item.value }}"
  loop: "{{ rostra_fleet.unchanged_rules | dict2items | rejectattr('key', 'in', rostra_down_servers) | list }}"
  loop_control:
    label: "{{ item.key }}"
  delegate_to: "{{ item.key if item is defined else inventory_hostname }}"
  register: rostra_read_firewalls
  run_once: true
  failed_when: false
  ignore_unreachable: true
  ignore_errors: true # noqa: ignore-errors

- name: Check that the run is safe
  rostra.rostra.rostra_inventory:
    step: check_run
  run_once: true
  any_errors_fatal: true

- name: Check that Rostra can run on the host
  rostra.rostra.rostra_inventory:
    step: check_host
  register: rostra_preflight

- name: Require the servers
  ansible.builtin.import_tasks: require_servers.yml
