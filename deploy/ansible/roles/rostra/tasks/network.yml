---
- name: Configure the firewall
  ansible.builtin.import_tasks: firewall.yml

- name: Reserve and open the ports
  ansible.builtin.import_tasks: ports.yml
