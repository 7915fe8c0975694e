---
- name: Rotate the cluster CA # every node gets a new certificate before the previous CA is retired
  ansible.builtin.command:
    argv: [rostra, operator, cluster-ca, rotate, "-token-file={{ rostra_model.token_file }}"]
  environment:
    CONSUL_HTTP_ADDR: "{{ rostra_api }}"
  delegate_to: "{{ rostra_operator_host }}"
  when: inventory_hostname == rostra_site_runner
  register: rostra_rotated
  changed_when: true

- name: Show the result
  ansible.builtin.debug:
    msg: "{{ rostra_rotated.stdout_lines }}"
  when: rostra_rotated is not skipped

- name: Rotate the mesh CA's root
  environment:
    CONSUL_HTTP_ADDR: "{{ rostra_api }}"
  delegate_to: "{{ rostra_operator_host }}"
  when: inventory_hostname == rostra_site_runner
  block:
    - name: Read the mesh CA's status
      ansible.builtin.command:
        argv: [rostra, connect, ca, status, -format=json, "-token-file={{ rostra_model.token_file }}"]
      register: rostra_mesh_ca
      changed_when: false
      check_mode: false
      failed_when: rostra_mesh_ca.rc == 1

    - name: Start a rotation unless one is in progress
      ansible.builtin.command:
        argv: [rostra, connect, ca, rotate, -detach, "-token-file={{ rostra_model.token_file }}"]
      changed_when: true
      when:
        - (rostra_mesh_ca.stdout | from_json).MakesRoots
        - (rostra_mesh_ca.stdout | from_json).Step in ['', 'retiring']
