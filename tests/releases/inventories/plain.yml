all:
  vars:
    rostra_wheelhouse: build/rostra-1.2.3-py3.11.tar.gz
    rostra_intentions:
      - {source: web, destination: api}
  children:
    rostra_servers:
      hosts:
        s1.example.test: {ansible_host: 127.0.0.11}
        s2.example.test: {ansible_host: 127.0.0.12, rostra_node_name: second}
        s3.example.test: {ansible_host: s3.example.test, rostra_bind_address: "::1"}
    rostra_agents:
      vars:
        rostra_config: {log_level: debug, ports: {grpc: 8502}, ui_config: {enabled: "{{ rostra_is_server }}"}}
      hosts:
        api-1:
          ansible_host: 127.0.0.22
          rostra_service_port: 9090
          rostra_services:
            - name: api
              port: 9090
              meta: {node: "{{ rostra_node_name }}", raw: !unsafe "{{ kept }}"}
              connect: {sidecar_service: {}}
              check: {http: "http://{{ rostra_bind_address }}:{{ rostra_service_port }}/", interval: 5s}
          rostra_checks:
            - {name: nightly, ttl: 26h}
