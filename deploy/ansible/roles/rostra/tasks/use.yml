---
# Takes `rostra_used` into use, which lies below rostra_install_dir. Whoever includes this restarts what runs.
- name: Find the cloud SDKs of the package # each depends on exactly its version, so apt would remove it otherwise
  ansible.builtin.find:
    paths: "{{ rostra_model.install_dir }}"
    patterns: "*-{{ rostra_used }}"
  register: rostra_cloud_packages
  when: rostra_model.is_packaged

- name: Install the package
  ansible.builtin.command:
    argv: >-
      {{ ['apt-get', 'install', '--yes', '--allow-downgrades', '--option=Dpkg::Options::=--force-confold',
      rostra_model.install_dir ~ '/' ~ rostra_used] + rostra_cloud_packages.files | map(attribute='path') | list }}
  environment:
    DEBIAN_FRONTEND: noninteractive
    SYSTEMD_OFFLINE: "{{ 0 if rostra_is_first_use | default(false) else 1 }}" # 1: the package leaves the restart to upgrade.yml
  changed_when: true
  when: rostra_model.is_packaged

- name: Record the active version
  ansible.builtin.file:
    src: "{{ rostra_used }}"
    dest: "{{ rostra_model.install_dir }}/current"
    state: link
    force: true
