---
# Needs no server and no token. A host that fails does not stop the others.
- name: Check the variables
  ansible.builtin.assert:
    that:
      - rostra_block_source | string | length > 0
      - rostra_block_state in ['present', 'absent']
    quiet: true
    fail_msg: Name the caller with -e rostra_block_source=SERVICE. rostra_block_state is present or absent.

- name: Tell the agent
  ansible.builtin.command:
    argv: >-
      {{ ['rostra', 'intention'] + (['block', '-force=' ~ rostra_block_force | bool | lower] if rostra_block_state == 'present' else ['unblock'])
      + ['-format=json', '-http-addr=' ~ rostra_api, '--', rostra_block_source | string, rostra_block_destination | string] }}
  register: rostra_blocked
  changed_when: rostra_blocked.stdout | default('') is search('"Changed":\s*true')
  failed_when: false

- name: Name the hosts that have not confirmed the change
  ansible.builtin.assert:
    that: rostra_blocked.rc | default(1) == 0
    quiet: true
    fail_msg: >-
      {{ inventory_hostname }} {{ 'could not be reached' if rostra_blocked is unreachable else 'has not confirmed the change' }},
      and may still {{ 'accept' if rostra_block_state == 'present' else 'deny' }} {{ rostra_block_source }} => {{ rostra_block_destination }}.
      Run the play again with --limit {{ inventory_hostname }}. {{ rostra_blocked.stderr | default('') or rostra_blocked.msg | default('') }}
  when: rostra_blocked is unreachable or not ansible_check_mode
