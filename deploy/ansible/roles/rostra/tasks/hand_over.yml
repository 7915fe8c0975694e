---
# Brings a secret from one node to another, sealed with the key of the one that gets it: the controller cannot read it.
# `rostra_handed`: from, file, to, and as. The file that it makes is for root alone.
- name: Read the certificate of the node that gets a secret
  ansible.builtin.slurp:
    src: "{{ hostvars[rostra_handed.to].rostra_data_dir | default(rostra_data_dir) }}/tls/issued.pem"
  delegate_to: "{{ rostra_handed.to }}"
  register: rostra_receiver
  until: rostra_receiver.content is defined # a node that has just been started may still be joining
  retries: 30
  delay: 1

- name: Seal the secret for it
  ansible.builtin.command:
    argv: [rostra, tls, seal, "{{ rostra_handed.file }}"]
    stdin: "{{ rostra_receiver.content | b64decode }}"
  delegate_to: "{{ rostra_handed.from }}"
  register: rostra_sealed
  changed_when: false

- name: Open it there
  ansible.builtin.command:
    argv: [rostra, tls, unseal, "-key={{ rostra_receiver.source | dirname }}/node.key", "{{ rostra_handed.as }}"]
    stdin: "{{ rostra_sealed.stdout | default('') }}"
  delegate_to: "{{ rostra_handed.to }}"
  changed_when: not rostra_handed.as.startswith(rostra_on_the_way)
