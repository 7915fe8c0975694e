---
rostra_dns_state: present # absent removes the forwarding
# systemd-resolved, dnsmasq or unbound: the host's resolver. Empty: the first of these that is running.
rostra_dns_resolver: ""
rostra_dns_domain: consul
rostra_dns_port: 8600 # of the agent
