---
- name: Reserve the ports that are in the ephemeral range
  when: rostra_preflight.ports.ephemeral | length > 0
  block:
    - name: Write the unit that reserves the ports
      ansible.builtin.template:
        src: rostra-ports.service.j2
        dest: /etc/systemd/system/rostra-ports.service
        owner: root
        group: root
        mode: "0644"

    - name: Reserve the ports
      ansible.builtin.systemd_service:
        name: rostra-ports.service
        enabled: true
        state: restarted # each time, because `sysctl --system` may have replaced the list
        daemon_reload: true
      changed_when: false
      when: not ansible_check_mode

- name: Stop reserving ports # noqa: command-instead-of-module
  ansible.builtin.shell:
    cmd: systemctl disable --now rostra-ports.service && rm /etc/systemd/system/rostra-ports.service
    removes: /etc/systemd/system/rostra-ports.service
  when: rostra_host.has_reserved_ports and rostra_preflight.ports.ephemeral | length == 0

- name: Open or close the cluster's ports in firewalld
  rostra.rostra.rostra_firewalld:
    ports: "{{ rostra_preflight.ports.cluster if rostra_preflight.opens_ports else [] }}"
    zone: "{{ rostra_model.firewalld_zone }}"
    address: "{{ rostra_model.bind_address }}"
    record: "{{ rostra_model.config_dir }}/firewalld.ports"
  when: rostra_host.has_firewalld
