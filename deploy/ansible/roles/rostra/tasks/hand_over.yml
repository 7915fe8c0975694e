---
# Brings a secret from one node to another, sealed with the key of the one that gets it: the controller cannot read it.
# `rostra_handed`: from, file, to (this host), and as. The file that it makes is for root alone.
- name: Read the receiving node's certificate
  ansible.builtin.command: # nothing else of the file: the agent's user could make it a link to a secret
    argv: # noqa: command-instead-of-module
      - sed
      - -n
      - /BEGIN CERTIFICATE/,/END CERTIFICATE/p
      - "{{ rostra_model.data_dir }}/tls/issued.pem"
  changed_when: false
  check_mode: false
  delegate_to: "{{ rostra_handed.to }}"
  register: rostra_receiver
  until: rostra_receiver.rc == 0 # a node that has just been started may still be joining
  retries: 30
  delay: 1

- name: Encrypt the secret for the receiving node
  ansible.builtin.command:
    argv: [rostra, tls, seal, "{{ rostra_handed.file }}"]
    stdin: "{{ rostra_receiver.stdout }}"
  delegate_to: "{{ rostra_handed.from }}"
  register: rostra_sealed
  changed_when: false

- name: Decrypt the secret on the receiving node
  ansible.builtin.command:
    argv: [rostra, tls, unseal, "-key={{ rostra_receiver.cmd | last | dirname }}/node.key", "{{ rostra_handed.as }}"]
    stdin: "{{ rostra_sealed.stdout | default('') }}"
  delegate_to: "{{ rostra_handed.to }}"
  changed_when: not rostra_handed.as.startswith(rostra_on_the_way)
