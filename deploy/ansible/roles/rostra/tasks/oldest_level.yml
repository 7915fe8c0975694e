---
# Stop before the first restart if the new version would refuse a node, a hold or a linked site. It runs once per site, and
# follows `cli/commands/shared/upgrade_obstacles.py`: the program of a package is not installed yet.
- name: Read the feature levels, members and links
  ansible.builtin.command:
    argv: "{{ ['rostra'] + item + ['-format=json', '-token-file=' ~ rostra_model.token_file] }}"
  environment:
    CONSUL_HTTP_ADDR: "{{ rostra_api }}"
  loop: [[operator, feature, list], [members], [link, list]]
  register: rostra_site_lists
  changed_when: false
  failed_when: false # an old release lacks some of these commands
  check_mode: false

- name: Require the oldest supported feature level
  ansible.builtin.assert:
    that: not rostra_outdated
    quiet: true
    fail_msg: >-
      This site cannot be upgraded while it runs, because feature level {{ rostra_oldest_level }} is required: {{ rostra_outdated }}
      Either upgrade all nodes to {{ rostra_oldest_release }} first and remove any max_feature_level below {{ rostra_oldest_level }}, or stop all
      older nodes, servers first, and start them with the new release (docs/operate/upgrade-from-old-releases.md)
  vars:
    rostra_oldest_level: 11
    rostra_oldest_release: 0.7.0
    rostra_cluster: "{{ rostra_site_lists.results[0].stdout | default('{}', true) | from_json }}"
    rostra_site_nodes: "{{ rostra_site_lists.results[1].stdout | default('[]', true) | from_json }}"
    rostra_site_links: "{{ rostra_site_lists.results[2].stdout | default('[]', true) | from_json }}"
    rostra_outdated: >-
      {% if rostra_cluster.Level | default(rostra_oldest_level) < rostra_oldest_level
      %}The cluster is at feature level {{ rostra_cluster.Level }}. {% endif %}{%
      for one in rostra_cluster.Servers | default([]) if 0 < one.MaxLevel | default(0) < rostra_oldest_level
      %}The server {{ one.Node }} has max_feature_level = {{ one.MaxLevel }}. {% endfor %}{%
      for one in rostra_site_nodes if one.Status == 1 and one.Tags.rostra | default('') is match('[0-9]')
      and (one.Tags.rostra is version(rostra_oldest_release, '<') or one.Tags.rostra.startswith(rostra_oldest_release ~ '.dev'))
      %}The node {{ one.Name }} runs {{ one.Tags.rostra }}. {% endfor %}{%
      for one in rostra_site_links if one.State in ['active', 'conflict'] and 0 < one.FeatureLevel | default(0) < rostra_oldest_level
      %}The linked site {{ one.Name }} is at feature level {{ one.FeatureLevel }}. {% endfor %}
