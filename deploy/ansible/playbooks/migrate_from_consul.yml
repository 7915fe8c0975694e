---
# docs/get-started/migrate.md says how it goes. Run it as often as you like; with `-e rostra_takes_over=true` Consul is stopped at the end.
- name: Take over the services of each host
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Read them from Consul's agent
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: consul_agent.yml

- name: Take over what belongs to the cluster
  hosts: rostra_servers
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Copy it, and say what differs
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: consul_cluster.yml

- name: Answer in the place of Consul
  hosts: rostra_servers:rostra_agents
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Exchange Consul's clients # one that fails goes back, and needs Consul's servers then
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: take_over.yml
      when: rostra_takes_over | default(false) | bool and not rostra_was_consul_server

    - name: Exchange Consul's servers
      ansible.builtin.include_role:
        name: rostra.rostra.rostra
        tasks_from: take_over.yml
      when: rostra_takes_over | default(false) | bool and rostra_was_consul_server
