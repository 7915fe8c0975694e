---
# ansible-playbook -i several-sites.yml rostra.rostra.site
all:
  vars:
    rostra_wheelhouse: rostra-0.8.0-1-x86_64.tar.gz # from make wheelhouse
    rostra_consul_api: "1.22" # answer as current Consul does
    rostra_datacenters: [dc1, dc2, edge]
    rostra_primary_datacenter: dc1
    rostra_outbound_only_datacenters: [edge] # behind NAT
    rostra_intentions: # written at the primary, and replicated to the other sites
      - {source: web, destination: api}
  children:
    # Each host is in the group of its site, and in rostra_servers or rostra_agents.
    dc1:
      vars: {rostra_datacenter: dc1}
      hosts:
        dc1-s1: {ansible_host: 10.1.0.11, rostra_mesh_gateway: true}
        dc1-s2: {ansible_host: 10.1.0.12}
        dc1-s3: {ansible_host: 10.1.0.13}
    dc2:
      vars: {rostra_datacenter: dc2}
      hosts:
        dc2-s1: {ansible_host: 10.2.0.11}
        dc2-s2: {ansible_host: 10.2.0.12}
        dc2-s3: {ansible_host: 10.2.0.13}
        dc2-api-1:
          ansible_host: 10.2.0.21
          rostra_services: # other sites find it as api.service.dc2.consul
            - {name: api, port: 9090, check: {http: "http://127.0.0.1:9090/", interval: 5s}}
    edge:
      vars: {rostra_datacenter: edge}
      hosts:
        edge-s1: {ansible_host: 192.168.0.11, rostra_wan_address: 203.0.113.7, rostra_mesh_gateway: true} # it dials out
    rostra_servers:
      hosts:
        dc1-s[1:3]:
        dc2-s[1:3]:
        edge-s1:
    rostra_agents:
      hosts:
        dc2-api-1:
