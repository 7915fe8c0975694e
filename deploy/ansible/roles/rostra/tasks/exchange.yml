---
# Another version on a host that runs one. `current` is what is
# started, `proven` the last one that was healthy: where they differ, an earlier run broke off.
- name: Find the last healthy version
  ansible.builtin.stat:
    path: "{{ rostra_model.install_dir }}/proven"
  register: rostra_proven

- name: Find the active version
  ansible.builtin.stat:
    path: "{{ rostra_model.install_dir }}/current"
  register: rostra_current

- name: Find the held feature level
  ansible.builtin.stat:
    path: "{{ rostra_model.install_dir }}/held"
  register: rostra_held

- name: Report the planned upgrade
  ansible.builtin.debug:
    msg: "{{ inventory_hostname }} would be upgraded from {{ rostra_proven.stat.lnk_target }} to {{ rostra_model.version }}"
  when: ansible_check_mode and rostra_is_due

- name: Record the healthy state
  when: not ansible_check_mode and rostra_is_due and rostra_current.stat.lnk_target == rostra_proven.stat.lnk_target
  block:
    - name: Check the health before the upgrade
      ansible.builtin.include_tasks: before_restart.yml

    - name: Back up the configuration and units
      ansible.builtin.command:
        argv: "{{ ['sh', '-c', 'umask 077; tar --ignore-failed-read -cPf \"$@\"', 'sh', rostra_model.install_dir ~ '/proven.tar'] + rostra_model.rewritten }}"
      changed_when: true

    - name: Read the feature level
      ansible.builtin.include_tasks: level.yml

    - name: Refuse to hold a feature level that the cluster has passed
      ansible.builtin.assert:
        that: rostra_model.max_feature_level == 0 or rostra_model.max_feature_level >= rostra_level | int
        quiet: true
        fail_msg: >-
          rostra_max_feature_level is {{ rostra_model.max_feature_level }}, but the cluster has feature level {{ rostra_level }}, which never falls.
          Correct the variable. To return to a release of a lower level, see docs/operate/upgrade.md

    - name: Save the checks and feature level for an interrupted run
      ansible.builtin.copy:
        dest: "{{ rostra_model.install_dir }}/proven.json"
        content: "{{ {'passing': rostra_checks_now.passing, 'level': rostra_level | int} | to_json }}"
        mode: "0600"

- name: Read the state from before the upgrade
  ansible.builtin.slurp:
    src: "{{ rostra_model.install_dir }}/proven.json"
  register: rostra_kept
  when: not ansible_check_mode and rostra_is_due

- name: Switch to the new version
  when: not ansible_check_mode and rostra_is_due
  vars:
    rostra_before: "{{ rostra_kept.content | b64decode | from_json }}"
  block:
    - name: Activate the new version
      ansible.builtin.include_tasks: use.yml
      vars:
        rostra_used: "{{ rostra_model.version }}"

    - name: Write the configuration and units
      ansible.builtin.import_tasks: configure.yml

    - name: Restart behind the health gates
      ansible.builtin.include_tasks: restart_units.yml

    - name: Record the held feature level
      ansible.builtin.copy:
        dest: "{{ rostra_model.install_dir }}/held"
        content: "level {{ rostra_model.max_feature_level }}"
        mode: "0644"
      when: rostra_held.stat.exists and rostra_configured.held_level > 0

    - name: Record that no feature level is held
      ansible.builtin.file:
        path: "{{ rostra_model.install_dir }}/held"
        state: absent
      when: rostra_held.stat.exists and rostra_configured.held_level == 0

    - name: Mark the new version as healthy
      ansible.builtin.file:
        src: "{{ rostra_model.version }}"
        dest: "{{ rostra_model.install_dir }}/proven"
        state: link

  rescue:
    - name: Read the new version's log # of each unit, because a running agent reports the loss of its server
      ansible.builtin.command:
        argv: [journalctl, --no-pager, --output=cat, --lines=3, --identifier=rostra, "--unit={{ item }}"]
      loop: "{{ rostra_model.units }}"
      register: rostra_why
      changed_when: false

    - name: Read the feature level again
      ansible.builtin.include_tasks: level.yml

    - name: Fail without a rollback if the feature level has risen
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }} stays on {{ rostra_model.version }}, and the upgrade has stopped:
          {{ ansible_failed_result.msg | default('') }}. It cannot be rolled back: this last server raised the cluster's feature level
          beyond what {{ rostra_proven.stat.lnk_target }} supports. Fix the problem, and run the play again
      when: rostra_model.is_server and rostra_coming_level | int > rostra_before.level

    - name: Stop the units # an agent that starts before its server would start its own server process
      ansible.builtin.systemd_service:
        name: "{{ item }}"
        state: stopped
      loop: "{{ rostra_model.units | reverse }}"

    - name: Activate the previous version
      ansible.builtin.include_tasks: use.yml
      vars:
        rostra_used: "{{ rostra_proven.stat.lnk_target }}"

    - name: Restore the previous configuration and units
      ansible.builtin.command:
        argv: [tar, -xPf, "{{ rostra_model.install_dir }}/proven.tar"] # noqa: command-instead-of-module
        removes: "{{ rostra_model.install_dir }}/proven.tar"

    - name: Start the previous version
      ansible.builtin.systemd_service:
        name: "{{ item }}"
        state: started
        daemon_reload: true
      loop: "{{ rostra_model.units }}"

    - name: Restore the previous proxies
      ansible.builtin.include_tasks: proxies.yml

    - name: Stop the upgrade
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }} was rolled back to {{ rostra_proven.stat.lnk_target }}, and the upgrade has stopped:
          {% if ansible_failed_task is defined %}with {{ rostra_model.version }}, "{{ ansible_failed_task.name }}" failed:
          {{ ansible_failed_result.msg | default('') }}.
          Last log lines: {{ rostra_why.results | map(attribute='stdout') | join(' ') }}
          {%- else %}another host of its batch has failed{% endif %}

- name: Update the units that redirect to transparent proxies
  ansible.builtin.command:
    argv: [rostra, connect, redirect-traffic, -restore]
    removes: /etc/systemd/system/rostra-redirect-*.service
  when: not ansible_check_mode and rostra_is_due
