---
- name: List the members of each site
  rostra.rostra.rostra_nodes:
    address: "{{ rostra_api }}"
    token_file: "{{ rostra_model.token_file }}"
    data_dir: "{{ rostra_model.data_dir }}"
    step: list_members
    nodes: [{name: any}]
  loop: "{{ rostra_play_operators }}"
  delegate_to: "{{ item }}"
  run_once: true
  register: rostra_listed_members
  ignore_unreachable: true
  # A task that runs once needs this too, or an unreachable server fails all hosts.
  ignore_errors: true # noqa: ignore-errors
  failed_when: false

- name: Summarize the changes
  rostra.rostra.rostra_inventory:
    step: summarize
  register: rostra_run_summary
  run_once: true

- name: Name the deletions, and what is left to do
  ansible.builtin.debug:
    msg: "{{ rostra_run_summary.lines }}"
  run_once: true
  when: rostra_run_summary.lines | length > 0

- name: Name the hosts that were skipped
  ansible.builtin.import_tasks: summary.yml
