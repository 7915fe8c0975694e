---
# Every playbook that changes something starts with this check. With `rostra_needs_one_site`, the run must be limited to one site.
- name: Validate the sites of the inventory
  ansible.builtin.assert:
    that: rostra_site_problems | length == 0
    quiet: true
    fail_msg: "{{ inventory_hostname }}: {{ rostra_site_problems | join('; ') }}"
  any_errors_fatal: true
  vars:
    rostra_site_problems: "{{ lookup('ansible.builtin.template', 'site_problems.j2') | default('', true) | split('\n') | map('trim') | select | list }}"
