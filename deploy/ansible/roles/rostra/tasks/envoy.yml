---
# The agent finds it by itself. An Envoy that runs is exchanged with the proxies, by upgrade.yml or the role rostra_proxy.
- name: Check the installed Envoy version
  ansible.builtin.command:
    argv: [dpkg-query, --show, "--showformat=${db:Status-Status} ${Package}_${Version}_${Architecture}.deb", rostra-envoy]
  register: rostra_envoy_installed
  changed_when: false
  failed_when: false
  check_mode: false

- name: Install or upgrade Envoy
  when: rostra_envoy_installed.stdout != 'installed ' ~ rostra_model.envoy_package | basename
  block:
    - name: Copy the Envoy package
      ansible.builtin.copy:
        src: "{{ [rostra_model.here, rostra_model.envoy_package] | path_join }}"
        dest: /var/cache/rostra-envoy.deb
        owner: root
        group: root
        mode: "0644"

    - name: Install the Envoy package
      ansible.builtin.command:
        argv: [dpkg, --install, /var/cache/rostra-envoy.deb]
      changed_when: true

    - name: Remove the copy
      ansible.builtin.file:
        path: /var/cache/rostra-envoy.deb
        state: absent
