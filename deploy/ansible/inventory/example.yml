---
# ansible-playbook -i example.yml rostra.rostra.site
all:
  vars:
    rostra_wheelhouse: rostra-0.8.0-1-x86_64.tar.gz # from make wheelhouse
    rostra_consul_api: "1.22" # answer as current Consul does
    rostra_intentions:
      - {source: web, destination: api}
  children:
    rostra_servers:
      hosts:
        s1: {ansible_host: 10.0.0.11}
        s2: {ansible_host: 10.0.0.12}
        s3: {ansible_host: 10.0.0.13}
    rostra_agents:
      hosts:
        web-1:
          ansible_host: 10.0.0.21
          rostra_services:
            - name: web
              port: 8080
              connect: {sidecar_service: {proxy: {upstreams: [{destination_name: api, local_bind_port: 9191}]}}}
        api-1:
          ansible_host: 10.0.0.22
          rostra_services:
            - name: api
              port: 9090
              connect: {sidecar_service: {}}
              check: {http: "http://127.0.0.1:9090/", interval: 5s}
