---
# Each host that gets here makes the request `rostra_request`, which the step `rostra_step` of the module rostra_nodes handles.
# A host fails if its request does, and otherwise finds the result in `rostra_answer`.
# To call it on a condition, use include_tasks: a task that runs once would apply its first host's condition to all.
- name: Call the servers
  ansible.builtin.import_tasks: "{{ 'call_alone.yml' if rostra_calls_alone | default(false) else 'call_together.yml' }}"

- name: Check the answer to {{ rostra_step | replace('_', ' ') }}
  ansible.builtin.assert:
    that: "'error' not in rostra_answer or rostra_may_fail | default(false)"
    quiet: true
    fail_msg: "{{ inventory_hostname }}: {{ rostra_answer.error | default('') }}"
