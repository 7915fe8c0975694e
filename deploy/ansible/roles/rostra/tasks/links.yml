---
# Links every two sites of this run, unless both are outbound-only. One site of each pair opens the link: the outbound-only
# one, or else the one that comes later in rostra_datacenters. The primary counts as the first.
- name: Link this site with the others
  when: rostra_model.is_follower and inventory_hostname == rostra_operator_host
  environment:
    CONSUL_HTTP_ADDR: "{{ rostra_api }}"
  vars:
    rostra_dialled_sites: "{{ rostra_model.link_order | select('in', rostra_play_sites) | list }}"
    rostra_unlinked_sites: >-
      {{ rostra_dialled_sites
      | reject('in', rostra_links.stdout | from_json | selectattr('State', 'in', rostra_linked_states) | map(attribute='Name') | list) | list }}
  block:
    - name: List this site's links
      ansible.builtin.command:
        argv: &list [rostra, link, list, -format=json, "-token-file={{ rostra_model.token_file }}"]
      register: rostra_links
      changed_when: false
      check_mode: false

    - name: Report the missing links
      ansible.builtin.debug:
        msg: "{{ rostra_model.datacenter }} would link with {{ rostra_unlinked_sites | join(', ') }}"
      changed_when: true
      when: ansible_check_mode and rostra_unlinked_sites | length > 0

    - name: Establish the missing links
      ansible.builtin.include_tasks: link.yml
      loop: "{{ [] if ansible_check_mode else rostra_unlinked_sites }}"
      loop_control:
        loop_var: rostra_other_site

    - name: Wait until the links are active
      ansible.builtin.command:
        argv: *list
      register: rostra_links_now
      until: >-
        rostra_dialled_sites | difference(rostra_links_now.stdout | default('[]', true) | from_json
        | selectattr('State', 'eq', 'active') | map(attribute='Name')) | length == 0
      retries: 30
      delay: 1
      changed_when: false
      failed_when: false
      when: not ansible_check_mode

    - name: Report the links that are not active
      ansible.builtin.assert:
        that: item.State == 'active'
        quiet: true
        fail_msg: "the link from {{ rostra_model.datacenter }} to {{ item.Name }} is {{ item.State }}: {{ item.Reason }}"
      loop: "{{ [] if ansible_check_mode else rostra_links_now.stdout | from_json | selectattr('Name', 'in', rostra_dialled_sites) | list }}"
      loop_control:
        label: "{{ item.Name }}"

    - name: Wait until this site replicates the primary
      ansible.builtin.uri:
        url: http://agent/v1/acl/replication
        unix_socket: "{{ rostra_api | replace('unix://', '') }}"
      register: rostra_replication
      until: >-
        rostra_replication.json is defined
        and (rostra_replication.json.ReplicatedIndex > 0 or not rostra_replication.json.Running)
      retries: 30
      delay: 1
      failed_when: false
      when: &checks_replication not ansible_check_mode and rostra_model.primary_datacenter in rostra_play_sites

    - name: Report that this site does not replicate the primary
      ansible.builtin.assert:
        that:
          - rostra_replication.json.Running | default(false)
          - rostra_replication.json.ReplicatedIndex > 0
          - rostra_replication.json.SourceDatacenter == rostra_model.primary_datacenter
        quiet: true
        fail_msg: >-
          {{ rostra_model.datacenter }} does not replicate {{ rostra_model.primary_datacenter }}.
          {{ rostra_replication.json.Problem | default('', true) or 'It has not reached the primary, or follows another or none' }}.
          If {{ rostra_model.primary_datacenter }} is the right primary, run `rostra link follow {{ rostra_model.primary_datacenter }}` on
          {{ inventory_hostname }}. Otherwise correct rostra_primary_datacenter. Then run the play again
      when: *checks_replication
