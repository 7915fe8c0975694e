---
- name: Name the denies of other writers that contradict the inventory
  ansible.builtin.fail:
    msg: "{{ rostra_written_content.kept }}"
  when: rostra_written_content.kept | default([]) | length > 0
