---
- name: Enable the history of keys # first, so that this run's changes can be undone
  ansible.builtin.include_tasks: history.yml
  when: inventory_hostname == rostra_site_runner and rostra_history_prefixes | length > 0

# Of the cluster, not of a host. What was written for rostra_owner and is in the variables no more, is removed.
# A site that follows a primary replicates all of this, except the keys and what concerns its peers.
- name: Apply the cluster-wide configuration
  when: inventory_hostname == rostra_site_runner
  delegate_to: "{{ rostra_operator_host }}"
  vars:
    ansible_no_target_syslog: true # modules would write the values of keys there
  module_defaults:
    group/rostra.rostra.rostra:
      address: "{{ rostra_api }}"
      token_file: "{{ rostra_token_file }}"
  block:
    - name: Write the policies
      rostra.rostra.rostra_acl_policy:
        policies: "{{ rostra_policies }}"
        owner: "{{ rostra_owner }}"
      when: not rostra_is_follower

    - name: Write the configuration entries # first: an entry that goes takes the intentions of its service along
      rostra.rostra.rostra_config_entry:
        entries: "{{ rostra_config_entries }}"
        owner: "{{ rostra_owner }}"
      when: not rostra_is_follower

    - name: Write the intentions
      rostra.rostra.rostra_intention:
        intentions: "{{ rostra_intentions }}"
        # An intention that has moved into an entry still has the owner's mark.
        keep_destinations: &in_entries >-
          {{ (rostra_config_entries | selectattr('Kind', 'defined') | selectattr('Kind', 'eq', 'service-intentions') | list
          + rostra_config_entries | selectattr('kind', 'defined') | selectattr('kind', 'eq', 'service-intentions') | list)
          | map('dict2items') | flatten | selectattr('key', 'in', ['Name', 'name']) | map(attribute='value') | list }}
        owner: "{{ rostra_owner }}"
      when: not rostra_is_follower
      register: rostra_written_intentions

    - name: Name the intentions that changed # an allow may have been deleted on purpose
      ansible.builtin.debug:
        msg: "{{ rostra_written_intentions.names }}"
      when: rostra_written_intentions.names | default([]) | length > 0

    - name: Write the exports
      rostra.rostra.rostra_config_entry:
        entries: "{{ [{'Kind': 'exported-services', 'Name': 'default', 'Services': rostra_exported}] if rostra_exports else [] }}"
        owner: "{{ rostra_owner }}.peers"
      vars:
        rostra_exported: >-
          {% set found = [] %}{% for service, peers in rostra_exports | dictsort %}{% set consumers = [] %}{%
          for peer in [peers] | flatten %}{% set _ = consumers.append({'Peer': peer}) %}{% endfor %}{%
          set _ = found.append({'Name': service, 'Consumers': consumers}) %}{% endfor %}{{ found }}

    - name: Write the intentions for callers from other sites
      rostra.rostra.rostra_intention:
        intentions: "{{ rostra_peer_intentions }}"
        prune_peers: true
        keep_destinations: *in_entries
      when: rostra_peer_intentions is not none

    - name: Write the keys
      rostra.rostra.rostra_kv:
        values: "{{ rostra_kv }}"
        owner: "{{ rostra_owner }}"
        masked_diff: true

- name: Make and delete the peerings
  ansible.builtin.include_tasks: peering.yml
  loop: "{{ rostra_peerings if inventory_hostname == rostra_site_runner else [] }}"
  loop_control:
    loop_var: rostra_peer
    label: "{{ rostra_peer.name }}"
