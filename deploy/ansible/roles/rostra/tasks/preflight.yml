---
- name: Validate the sites
  ansible.builtin.import_tasks: sites.yml

- name: Inspect the host
  rostra.rostra.rostra_host_info:
    python: "{{ '/usr/bin/python3' if rostra_is_packaged else rostra_python }}"
    version_dir: "{{ rostra_install_dir }}/{{ rostra_version }}"
    config_dir: "{{ rostra_config_dir }}"
    data_dir: "{{ rostra_data_dir }}"
    user: "{{ rostra_user }}"
    server: "{{ inventory_hostname in groups['rostra_servers'] | default([]) }}"
  register: rostra_looked

- name: Validate the inventory and the host
  ansible.builtin.assert:
    that: rostra_problems | length == 0
    quiet: true
    fail_msg: "{{ inventory_hostname }}: {{ rostra_problems | join('; ') }}"
  vars:
    rostra_problems: "{{ lookup('ansible.builtin.template', 'problems.j2') | default('', true) | split('\n') | map('trim') | select | list }}"

- name: Report the host's limitations
  ansible.builtin.debug:
    msg: "{{ rostra_limits }}"
  vars:
    rostra_limits: "{{ lookup('ansible.builtin.template', 'platform_limits.j2') | default('', true) | split('\n') | select | list }}"
  when: rostra_limits | length > 0
