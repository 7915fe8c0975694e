---
# Another version on a host that runs one. `current` is what is
# started, `proven` the last one that was healthy: where they differ, an earlier run broke off.
- name: See which version has proven itself here
  ansible.builtin.stat:
    path: "{{ rostra_install_dir }}/proven"
  register: rostra_proven

- name: See which one is in use
  ansible.builtin.stat:
    path: "{{ rostra_install_dir }}/current"
  register: rostra_current

- name: Say what would be done
  ansible.builtin.debug:
    msg: "{{ inventory_hostname }} would go from {{ rostra_proven.stat.lnk_target }} to {{ rostra_version }}"
  when: ansible_check_mode and rostra_is_due

- name: Begin from what works
  when: not ansible_check_mode and rostra_is_due and rostra_current.stat.lnk_target == rostra_proven.stat.lnk_target
  block:
    - name: Wait until all servers are healthy
      ansible.builtin.include_tasks: healthy.yml

    - name: Keep its configuration and units
      ansible.builtin.command:
        argv: "{{ ['sh', '-c', 'umask 077; tar --ignore-failed-read -cPf \"$@\"', 'sh', rostra_install_dir ~ '/proven.tar'] + rostra_rewritten }}"
      changed_when: true

    - name: See which of its checks pass
      rostra.rostra.rostra_health_info:
        address: "{{ rostra_api }}"
        token_file: "{{ rostra_token_file }}"
        node: "{{ rostra_node_name }}"
      delegate_to: "{{ rostra_operator_host }}"
      register: rostra_checks_now

    - name: See the level of the cluster
      ansible.builtin.include_tasks: level.yml

    - name: Keep both, for a run that breaks off
      ansible.builtin.copy:
        dest: "{{ rostra_install_dir }}/proven.json"
        content: "{{ {'passing': rostra_checks_now.passing, 'level': rostra_level | int} | to_json }}"
        mode: "0600"

- name: Read what was before
  ansible.builtin.slurp:
    src: "{{ rostra_install_dir }}/proven.json"
  register: rostra_kept
  when: not ansible_check_mode and rostra_is_due

- name: Exchange it
  when: not ansible_check_mode and rostra_is_due
  vars:
    rostra_before: "{{ rostra_kept.content | b64decode | from_json }}"
  block:
    - name: Take the new version into use
      ansible.builtin.include_tasks: use.yml
      vars:
        rostra_used: "{{ rostra_version }}"

    - name: Write its configuration and units
      ansible.builtin.include_tasks: configure.yml

    - name: Restart the server
      ansible.builtin.systemd_service:
        name: rostra-server.service
        state: restarted
        daemon_reload: true
      when: rostra_is_server

    - name: Wait until it is back # its agent holds requests for it, which a restart would cut off
      ansible.builtin.include_tasks: healthy.yml
      when: rostra_is_server

    - name: Restart the agent
      ansible.builtin.systemd_service:
        name: rostra.service
        state: restarted
        daemon_reload: true

    - name: Wait until all servers are healthy again
      ansible.builtin.include_tasks: healthy.yml

    - name: Exchange the proxies
      ansible.builtin.include_tasks: proxies.yml

    - name: See that those checks go on passing
      rostra.rostra.rostra_health_info:
        address: "{{ rostra_api }}"
        token_file: "{{ rostra_token_file }}"
        node: "{{ rostra_node_name }}"
        passing: "{{ rostra_before.passing }}"
        may_be_gone: "{{ rostra_configured is changed }}" # the inventory may have removed a service
        hold: "{{ rostra_upgrade_hold if rostra_before.passing | length > 1 else 0 }}" # one is the node's own
        timeout: "{{ rostra_upgrade_timeout }}"
      delegate_to: "{{ rostra_operator_host }}"

    - name: Note that it has proven itself
      ansible.builtin.file:
        src: "{{ rostra_version }}"
        dest: "{{ rostra_install_dir }}/proven"
        state: link

  rescue:
    - name: Ask the new version why
      ansible.builtin.command:
        argv: [journalctl, --no-pager, --output=cat, --lines=3, --identifier=rostra]
      register: rostra_why
      changed_when: false

    - name: See the level of the cluster again
      ansible.builtin.include_tasks: level.yml

    - name: Stay where the former version would not start
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }} stays with {{ rostra_version }}, and no further host is touched:
          {{ ansible_failed_result.msg | default('') }}. It cannot go back: with this last server the cluster has risen to a level
          that {{ rostra_proven.stat.lnk_target }} does not know. Mend that, and run the play again
      when: rostra_is_server and rostra_level | int > rostra_before.level | default(2, true) # 0.1.0 tells none, and has 2

    - name: Stop what tries to start # an agent that is ahead of its server would run a core of its own
      ansible.builtin.systemd_service:
        name: "{{ item }}"
        state: stopped
      loop: "{{ rostra_units | reverse }}"

    - name: Take the former version into use again
      ansible.builtin.include_tasks: use.yml
      vars:
        rostra_used: "{{ rostra_proven.stat.lnk_target }}"

    - name: Put its configuration and units back
      ansible.builtin.command:
        argv: [tar, -xPf, "{{ rostra_install_dir }}/proven.tar"] # noqa: command-instead-of-module
        removes: "{{ rostra_install_dir }}/proven.tar"

    - name: Start it
      ansible.builtin.systemd_service:
        name: "{{ item }}"
        state: started
        daemon_reload: true
      loop: "{{ rostra_units }}"

    - name: Bring its proxies back
      ansible.builtin.include_tasks: proxies.yml

    - name: Stop the upgrade
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }} goes on with {{ rostra_proven.stat.lnk_target }}, and no further host is touched:
          with {{ rostra_version }}, "{{ ansible_failed_task.name }}" failed: {{ ansible_failed_result.msg | default('') }}.
          Its last words: {{ rostra_why.stdout }}
