---
# Registers rostra_agent_flags for rostra_held_level. Releases before `max_feature_level` refuse that key.
- name: List the active version's flags
  ansible.builtin.command:
    argv: ["{{ rostra_program }}", agent, -help]
  register: rostra_agent_flags
  changed_when: false
  check_mode: false

- name: Refuse a version that can neither hold the feature level nor stay within it
  ansible.builtin.command:
    argv:
      - "{{ rostra_own_python }}"
      - -Ic
      - |
        import sys
        from rostra.wire.rpc import LEVEL
        if LEVEL > int(sys.argv[1]):
            sys.exit(f"this version has feature level {LEVEL}, and cannot apply rostra_max_feature_level: correct or remove that variable")
      - "{{ rostra_max_feature_level }}"
  changed_when: false
  when: not rostra_held_level | int

- name: Record that this host is held # only upgrade.yml changes the record, because only a restart changes the hold
  ansible.builtin.copy:
    dest: "{{ rostra_install_dir }}/held"
    content: "level {{ rostra_held_level }}"
    mode: "0644"
    force: false
  when: rostra_held_level | int > 0
