---
- name: Look for backups
  ansible.builtin.command:
    argv: [ls, -A, --, "{{ rostra_model.backup_dir }}"]
  register: rostra_backups
  changed_when: false
  failed_when: false
  check_mode: false

# A later user may get the ID of the removed one. On a network file system, other servers may still need that owner.
- name: Give the backups to root, or remove their empty directory
  ansible.builtin.command:
    argv:
      - sh
      - -c
      - df --local "$1" || exit 0; rmdir "$1" || chown -R root:root "$1"
      - sh
      - "{{ rostra_model.backup_dir }}"
  changed_when: false
  when: rostra_backups.rc == 0

- name: Say where the backups are
  ansible.builtin.debug:
    msg: >-
      The backups in {{ rostra_model.backup_dir }} on {{ inventory_hostname }} were kept. They reveal every stored value, so copy them
      elsewhere and delete them before you dispose of the host
  when: rostra_backups.rc == 0 and rostra_backups.stdout | length > 0
