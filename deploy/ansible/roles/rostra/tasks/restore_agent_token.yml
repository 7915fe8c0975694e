---
- name: Get the certificate of the server that creates the token
  ansible.builtin.import_tasks: ask_servers.yml
  vars:
    rostra_step: read_certificate

- name: Encrypt the secret for that server
  ansible.builtin.command:
    argv: [rostra, tls, seal, "{{ rostra_on_the_way }}"]
    stdin: "{{ rostra_answer.certificate }}"
  register: rostra_sealed
  changed_when: true

- name: Create the token
  ansible.builtin.import_tasks: ask_servers.yml
  vars:
    rostra_step: restore_agent_tokens
    rostra_request:
      sealed: "{{ rostra_sealed.stdout }}"
      services: "{{ rostra_model.service_names }}"
