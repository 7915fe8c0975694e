---
# Needs no server and no token. A host that fails does not stop the others.
- name: Check the variables
  ansible.builtin.import_tasks: inventory.yml
  vars:
    rostra_checked_scope: block

- name: Tell the agent
  ansible.builtin.command:
    argv: >-
      {{ ['rostra', 'intention', 'block' if rostra_model.block_state == 'present' else 'unblock']
      + ['-format=json', '-http-addr=' ~ rostra_api, '--'] + item }}
  loop: "{{ rostra_model.blocked_pairs }}"
  register: rostra_blocked
  changed_when: rostra_blocked.stdout | default('') is search('"Changed":\s*true')
  failed_when: false

- name: Name the hosts that have not confirmed the change
  ansible.builtin.assert:
    that: item.rc | default(1) == 0
    quiet: true
    fail_msg: >-
      {{ inventory_hostname }} {{ 'could not be reached' if item is unreachable else 'has not confirmed the change' }},
      and may still {{ 'accept' if rostra_model.block_state == 'present' else 'deny' }} {{ item.item | join(' => ') }}.
      Run the play again with --limit {{ inventory_hostname }}. {{ item.stderr | default('') or item.msg | default('') }}
  loop: "{{ rostra_blocked.results }}"
  loop_control:
    label: "{{ item.item | join(' => ') }}"
  when: item is unreachable or not ansible_check_mode
