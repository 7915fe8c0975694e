---
- name: See whether Prometheus reads something of ours
  ansible.builtin.stat:
    path: "{{ rostra_monitoring_dir }}"
  register: rostra_monitoring_there

- name: Take it back
  when: rostra_monitoring_there.stat.exists
  block:
    - name: Take our files out of its configuration
      ansible.builtin.replace:
        path: "{{ rostra_monitoring_config }}"
        regexp: ', *{{ rostra_monitoring_ours }}|{{ rostra_monitoring_ours }}(?:, *)?'
        replace: ""
      vars:
        rostra_monitoring_ours: '"{{ rostra_monitoring_dir | regex_escape }}/(?:rules|scrape)[.]yml"'

    - name: Remove them
      ansible.builtin.file:
        path: "{{ rostra_monitoring_dir }}"
        state: absent

    - name: Let Prometheus read its configuration
      ansible.builtin.command:
        cmd: systemctl try-reload-or-restart {{ rostra_monitoring_service }} # noqa: command-instead-of-module
      changed_when: false
