all:
  vars:
    rostra_wheelhouse: rostra-1.2.3-py3.11.tar.gz
    rostra_consul_api: 1.22
    rostra_datacenters: [dc1, edge]
    rostra_outbound_only_datacenters: [edge]
  children:
    rostra_servers:
      hosts:
        dc1-s1: {ansible_host: 127.1.0.11, rostra_datacenter: dc1, rostra_mesh_gateway: "yes", rostra_mesh_gateway_port: "9443"}
        edge-s1: {ansible_host: 127.2.0.11, rostra_datacenter: edge, rostra_wan_address: 127.3.0.7, rostra_mesh_gateway: true}
    rostra_agents:
      hosts:
        edge-api: {ansible_host: 127.2.0.21, rostra_datacenter: edge, rostra_wan_address: "", rostra_kv: {edge/a: b}}
