---
# Makes or deletes the peering `rostra_peer`. One side writes a token to the controller, and the other side reads it.
- name: Apply the peering with {{ rostra_peer.name }}
  vars:
    rostra_peer_file: "{{ [rostra_model.here, rostra_peer.token_to | default(rostra_peer.token_from) | default('')] | path_join }}"
  block:
    - name: Generate a token, establish the peering, or delete it
      rostra.rostra.rostra_peering:
        address: "{{ rostra_api }}"
        token_file: "{{ rostra_model.token_file }}"
        name: "{{ rostra_peer.name }}"
        state: "{{ rostra_peer.state | default('present') }}"
        generate: "{{ rostra_peer.token_to is defined }}"
        replace_unused: "{{ rostra_peer_file is not file }}"
        addresses: "{{ rostra_peer.addresses | default([]) }}"
        peering_token: "{{ lookup('ansible.builtin.file', rostra_peer_file) if rostra_peer.token_from is defined and rostra_peer_file is file else omit }}"
      delegate_to: "{{ rostra_operator_host }}"
      register: rostra_peered
      failed_when: false
      no_log: true

    - name: Report a failure of the peering
      ansible.builtin.assert:
        that: rostra_peered.msg is not defined
        quiet: true
        fail_msg: "{{ rostra_peered.msg | default('') }} (rostra_peerings; the token file is {{ rostra_peer_file }})"

    - name: Save the token on the controller
      ansible.builtin.copy:
        content: "{{ rostra_peered.peering_token }}\n"
        dest: "{{ rostra_peer_file }}"
        mode: "0600"
      delegate_to: localhost
      become: false
      vars: {ansible_become: false} # an inventory variable would override the keyword
      no_log: true
      when: rostra_peered.peering_token is defined
