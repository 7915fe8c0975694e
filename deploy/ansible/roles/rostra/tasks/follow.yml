---
# On the operator host of a site that follows the primary. Such a site has no management token of its own: it links with a
# link token in its configuration, replicates the primary's tokens, and then uses the primary's management token.
- name: Check whether this host's management token is missing, refused or local
  ansible.builtin.command:
    argv:
      - sh
      - -c
      - test -e "$0" || exit 9; rostra acl token read -self -token-file="$0" | grep -E '^Local:.*true'
      - "{{ rostra_model.token_file }}"
  environment: &api
    CONSUL_HTTP_ADDR: "{{ rostra_api }}"
  register: rostra_own_token
  changed_when: false
  failed_when: false
  check_mode: false

- name: Get the management token from the primary
  when:
    - not ansible_check_mode
    # A rebuilt secondary has a local management token, which serves until a run includes the primary.
    - >-
      rostra_own_token.rc == 9 or 'ACL not found' in rostra_own_token.stderr
      or (rostra_own_token.rc == 0 and rostra_model.primary_datacenter in rostra_play_sites)
  environment: *api
  vars:
    rostra_link_there: "{{ rostra_primary_links.stdout | from_json | selectattr('Name', 'eq', rostra_model.datacenter) | first | default({}) }}"
    rostra_is_linked: "{{ rostra_link_there.State | default('') in rostra_linked_states }}"
  block:
    - name: List the primary's links
      ansible.builtin.command:
        argv: [rostra, link, list, -format=json, "-token-file={{ rostra_model.token_file }}"]
      delegate_to: "{{ rostra_primary_host }}"
      register: rostra_primary_links
      changed_when: false

    - name: Link with the primary
      when: not rostra_is_linked
      block:
        - name: Create a link token at the primary
          ansible.builtin.include_tasks: link_token.yml
          vars:
            rostra_other_site: "{{ rostra_model.primary_datacenter }}"

        - name: Write the link token
          ansible.builtin.copy:
            dest: "{{ rostra_link_token_file }}"
            content: "{{ {'link_token': rostra_link_token.stdout} | to_json }}"
            owner: root
            group: "{{ rostra_model.group }}"
            mode: "0640"
          no_log: true
          diff: false

        - name: Load the link token
          ansible.builtin.include_tasks: run.yml

    - name: Create the directory for the management token
      ansible.builtin.file:
        path: "{{ rostra_model.token_file | dirname }}"
        state: directory
        owner: root
        group: root
        mode: "0700"

    - name: Copy the primary's management token
      ansible.builtin.include_tasks: hand_over.yml
      vars:
        rostra_handed:
          from: "{{ rostra_primary_host }}"
          file: "{{ rostra_model.token_file }}"
          to: "{{ inventory_hostname }}"
          as: "{{ rostra_model.token_file }}.next"

    - name: Wait until this site has replicated the token
      ansible.builtin.command:
        argv: [sh, -c, 'rostra acl token read -self -token-file="$0" >/dev/null', "{{ rostra_model.token_file }}.next"]
      register: rostra_replicated
      until: rostra_replicated.rc == 0
      retries: 40
      delay: 1
      changed_when: false
      failed_when: false

    - name: Report that this site does not follow the primary
      ansible.builtin.assert:
        that: rostra_replicated.rc == 0
        quiet: true
        fail_msg: >-
          {{ rostra_model.datacenter }} has not replicated the tokens of {{ rostra_model.primary_datacenter }}: {{ rostra_replicated.stderr }}.
          Check that {{ inventory_hostname }} can reach the server port of {{ rostra_model.primary_servers | join(', ') }}, and read
          its log (journalctl -u rostra-server). If {{ rostra_model.datacenter }} was installed again, remove its previous link:
          run `rostra link remove {{ rostra_model.datacenter }}` at the other sites

    - name: Activate the token
      ansible.builtin.command:
        argv: [mv, "{{ rostra_model.token_file }}.next", "{{ rostra_model.token_file }}"]
      changed_when: true

- name: Remove the used link token
  ansible.builtin.file:
    path: "{{ rostra_link_token_file }}"
    state: absent
  diff: false
