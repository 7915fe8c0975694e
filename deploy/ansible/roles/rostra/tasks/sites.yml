---
# Stops at an error that would make a play act on the wrong site. With `rostra_needs_one_site`, the run must be limited to one site.
- name: Check the variables of the sites
  ansible.builtin.import_tasks: inventory.yml
  vars:
    rostra_checked_scope: sites

- name: Require that the run is limited to one site
  ansible.builtin.assert:
    that: not rostra_needs_one_site | default(false) or rostra_play_sites | length == 1
    quiet: true
    fail_msg: "this play acts on one site, but the run includes several: select the hosts of one site with --limit"
  run_once: true
