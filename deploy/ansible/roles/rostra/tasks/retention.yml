---
# Without rostra_backup_retain, the number that the host's timer has applies, so that an undefined variable deletes no snapshot.
- name: Read how many snapshots the timer keeps
  ansible.builtin.command:
    argv: [sed, -n, 's/.* -retain=\([0-9]*\) .*/\1/p', /etc/systemd/system/rostra-backup.service]
  register: rostra_scheduled
  changed_when: false
  failed_when: false
  check_mode: false
