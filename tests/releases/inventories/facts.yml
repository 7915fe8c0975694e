# The replay sets the fact from `address`, on the hosts of the group `limit`.
all:
  vars:
    rostra_wheelhouse: rostra-1.2.3-py3.11.tar.gz
    rostra_bind_address: "{{ ansible_facts.my.address }}"
  children:
    rostra_servers:
      hosts:
        s1: {ansible_host: 127.0.1.11, address: 127.0.0.11}
    rostra_agents:
      hosts:
        w1: {ansible_host: 127.0.1.21, address: 127.0.0.21}
        w2: {ansible_host: 127.0.1.22, address: 127.0.0.22}
    limit:
      hosts: {s1: {}, w1: {}}
