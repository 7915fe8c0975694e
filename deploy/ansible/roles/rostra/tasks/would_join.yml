---
- name: Report the remaining steps
  ansible.builtin.debug:
    msg: "{{ inventory_hostname }} has no valid node certificate: it would join and start"
  changed_when: true

- name: End check mode on this host
  ansible.builtin.meta: end_host
