---
- name: Check for Rostra's Prometheus files
  ansible.builtin.stat:
    path: "{{ rostra_monitoring_dir }}"
  register: rostra_monitoring_there

- name: Remove Rostra's Prometheus configuration
  when: rostra_monitoring_there.stat.exists
  block:
    - name: Remove the includes from the Prometheus configuration
      ansible.builtin.replace:
        path: "{{ rostra_monitoring_config }}"
        regexp: ', *{{ rostra_monitoring_ours }}|{{ rostra_monitoring_ours }}(?:, *)?'
        replace: ""
      vars:
        rostra_monitoring_ours: '"{{ rostra_monitoring_dir | regex_escape }}/(?:rules|scrape)[.]yml"'

    - name: Remove Rostra's Prometheus files
      ansible.builtin.file:
        path: "{{ rostra_monitoring_dir }}"
        state: absent

    - name: Reload Prometheus
      ansible.builtin.command:
        cmd: systemctl try-reload-or-restart {{ rostra_monitoring_service }} # noqa: command-instead-of-module
      changed_when: false
