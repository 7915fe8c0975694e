---
- name: Forward DNS queries to the agent
  ansible.builtin.include_tasks: present.yml
  when: rostra_dns_state == 'present'

- name: Remove unused DNS forwarding
  ansible.builtin.include_tasks: absent.yml
  loop: "{{ rostra_dns_files | dict2items | rejectattr('key', 'equalto', rostra_dns_chosen) | list }}"
  loop_control:
    loop_var: rostra_dns_other
    label: "{{ rostra_dns_other.key }}"
  when: rostra_dns_state == 'absent' or rostra_dns_told.rc == 0
  vars:
    rostra_dns_chosen: >-
      {{ (rostra_dns_told.stdout | from_json).Resolver if rostra_dns_state == 'present' and rostra_dns_told.rc == 0 else '' }}
