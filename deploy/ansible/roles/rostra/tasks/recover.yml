---
# There is no leader: continue from the surviving log that Raft would elect.
- name: Refuse to leave out a server that may be alive
  ansible.builtin.assert:
    that: rostra_unsure | length == 0
    quiet: true
    fail_msg: >-
      {{ rostra_unsure | join(', ') }} take no part in this run, but may have a newer log or still be running. Bring them back, and omit --limit.
      If they are permanently lost, add: -e rostra_lost={{ rostra_unsure | join(',') }}
  vars:
    rostra_unsure: >-
      {{ rostra_model.site_servers | difference(ansible_play_hosts)
      | difference(rostra_model.lost | map('split', ',') | flatten) }}

- name: See which units are here
  ansible.builtin.stat:
    path: "{{ '/usr/lib' if rostra_model.is_packaged else '/etc' }}/systemd/system/{{ item }}"
  loop: "{{ rostra_model.units }}"
  register: rostra_found_units

- name: Stop the servers
  ansible.builtin.systemd_service:
    name: "{{ item }}"
    state: stopped
  loop: "{{ rostra_found_units.results | selectattr('stat.exists') | map(attribute='item') | reverse }}"

- name: Look for a log
  ansible.builtin.stat:
    path: "{{ rostra_model.data_dir }}/server/raft"
  register: rostra_raft

- name: Read how far the log goes
  ansible.builtin.command:
    argv: [rostra, recover, plan, -format=json, "{{ rostra_model.data_dir }}"]
  register: rostra_plan
  changed_when: false
  check_mode: false
  when: rostra_raft.stat.exists

- name: Remember the log's state
  ansible.builtin.set_fact:
    rostra_log: "{{ rostra_read | combine({'Host': inventory_hostname}) }}"
  vars:
    rostra_read: "{{ (rostra_plan.stdout | from_json).Directories | first if rostra_raft.stat.exists else {} }}"

- name: Choose the log that Raft would elect
  ansible.builtin.set_fact:
    rostra_sound: "{{ rostra_whole }}"
    rostra_kept: "{{ rostra_whole | sort(attribute='LastIndex') | sort(attribute='LastTerm') | last | default({}) }}"
  vars:
    rostra_whole: >-
      {{ ansible_play_hosts | map('extract', hostvars, 'rostra_log') | selectattr('CanBeKept', 'defined')
      | selectattr('CanBeKept') | list }}

- name: Show what each server has
  ansible.builtin.debug:
    msg: "{{ lookup('ansible.builtin.template', 'logs.j2') | split('\n') | select | list }}"
  run_once: true

- name: Refuse to choose if the logs need manual review
  ansible.builtin.assert:
    that:
      - rostra_sound | length > 0
      - rostra_sound | map(attribute='ClusterID') | unique | length == 1
      - rostra_sound | map(attribute='Committed') | max <= rostra_kept.LastIndex
    quiet: true
    fail_msg: >-
      The servers are stopped, and nothing else was changed. No log can be chosen automatically: none is intact, they belong to
      different clusters, or one was restored from an older copy. See docs/operate/quorum-recovery.md. If no server has a log, use
      rostra.rostra.rebuild
  run_once: true

- name: See whether a majority is left
  ansible.builtin.set_fact:
    rostra_is_lost: "{{ rostra_voters | intersect(rostra_sound | map(attribute='NodeID')) | length * 2 <= rostra_voters | length }}"
  vars:
    rostra_voters: "{{ rostra_kept.Members | selectattr('Votes') | map(attribute='ID') | list }}"

- name: Make the server that is kept the only member
  ansible.builtin.command: # as the owner of the data, else the server could not read what is written
    argv:
      - runuser
      - --user={{ rostra_model.user }}
      - --
      - "{{ rostra_model.program }}"
      - recover
      - apply
      - -keep={{ rostra_model.data_dir }}
      - -members={{ rostra_kept.Name }}
  changed_when: true
  when: rostra_is_lost and inventory_hostname == rostra_kept.Host

- name: Move the other servers' data aside # a majority of them would form a second cluster
  ansible.builtin.include_tasks: aside.yml
  when: rostra_log.NodeID | default('') not in rostra_members_now or not rostra_log.CanBeKept
  vars:
    rostra_members_now: "{{ [rostra_kept.NodeID] if rostra_is_lost else rostra_kept.Members | map(attribute='ID') }}"

- name: Start the remaining members
  ansible.builtin.systemd_service:
    name: "{{ item }}"
    state: started
    enabled: true
  loop: "{{ rostra_model.units }}"
  when: rostra_aside is not defined

- name: Report which writes may be lost
  ansible.builtin.debug:
    msg: >-
      {{ 'As a real run would say: ' if ansible_check_mode else '' }}The cluster continues from {{ rostra_kept.Name }}, whose log
      ends at entry {{ rostra_kept.LastIndex }}, with a write of {{ rostra_kept.NewestCommand }}.
      {{ rostra_others | join(', ') }} may have acknowledged later writes without it. Any such writes are lost, and cannot be
      identified. Never start a lost server on its old data.
  when: rostra_is_lost
  run_once: true
  vars:
    rostra_others: "{{ rostra_kept.Members | rejectattr('ID', 'equalto', rostra_kept.NodeID) | map(attribute='Name') | sort }}"
