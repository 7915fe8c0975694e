---
- name: Prepare the host
  ansible.builtin.include_tasks: main.yml
  when: rostra_is_prepared is not defined

- name: Check whether the host belongs to a cluster
  ansible.builtin.stat:
    path: "{{ rostra_data_dir }}/tls/issued.pem"
  register: rostra_state

- name: Check whether the node certificate has expired
  ansible.builtin.command:
    argv:
      - "{{ rostra_own_python }}"
      - -IBc
      - |
        import sys, time
        from cryptography import x509
        certificate = x509.load_pem_x509_certificate(open(sys.argv[1], "rb").read(65536))
        print("expired" if certificate.not_valid_after_utc.timestamp() < time.time() else "valid")
      - "{{ rostra_data_dir }}/tls/issued.pem"
  register: rostra_node_certificate
  changed_when: false
  failed_when: false # the agent reports a damaged file
  check_mode: false
  when: rostra_state.stat.exists

- name: Join the cluster
  ansible.builtin.include_tasks: join.yml
  vars:
    rostra_keeps_node_key: "{{ rostra_state.stat.exists }}"
  when: not rostra_state.stat.exists or rostra_node_certificate.stdout | default('') == 'expired'

- name: Start the agent
  ansible.builtin.include_tasks: run.yml

- name: Allow the agent to register its services
  ansible.builtin.include_tasks: rights.yml
