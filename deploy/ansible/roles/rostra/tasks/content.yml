---
- name: Read the variables
  ansible.builtin.include_tasks: model.yml
  when: rostra_model is not defined

- name: Enable the history of keys # first, so that this run's changes can be undone
  ansible.builtin.include_tasks: history.yml
  when: inventory_hostname == rostra_site_runner and rostra_site_model.history_prefixes | length > 0

# Of the cluster, not of a host. What was written for rostra_owner and is in the variables no more, is removed.
# A site that follows a primary replicates all of this, except the keys and what concerns its peers.
- name: Apply the cluster-wide configuration
  when: inventory_hostname == rostra_site_runner
  block:
    - name: Read the cluster-wide variables
      rostra.rostra.rostra_inventory:
        step: read_content
      register: rostra_cluster_wide
      no_log: true

    - name: Write the policies, entries, intentions and keys
      rostra.rostra.rostra_content:
        address: "{{ rostra_api }}"
        token_file: "{{ rostra_model.token_file }}"
        content: "{{ rostra_cluster_wide.content | to_json }}"
      delegate_to: "{{ rostra_operator_host }}"
      register: rostra_written_content

    - name: Name the intentions that changed # an allow may have been deleted on purpose
      ansible.builtin.debug:
        msg: "{{ rostra_written_content.intentions }}"
      when: rostra_written_content.intentions | length > 0

- name: Make and delete the peerings
  ansible.builtin.include_tasks: peering.yml
  loop: "{{ rostra_site_model.peerings if inventory_hostname == rostra_site_runner else [] }}"
  loop_control:
    loop_var: rostra_peer
    label: "{{ rostra_peer.name }}"

- name: Fail if the inventory contradicts another writer's deny
  ansible.builtin.import_tasks: kept_denies.yml
  when: not rostra_fails_later | default(false)
