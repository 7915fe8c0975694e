---
argument_specs:
  main:
    short_description: Forwards the host's DNS queries for services to the agent
    description:
      - The host's resolver forwards names under C(consul) to the agent, and all other names to its existing servers.
    options:
      rostra_dns_state:
        type: str
        choices: [present, absent]
        default: present
        description: Whether the resolver forwards to the agent.
      rostra_dns_resolver:
        type: str
        choices: ["", systemd-resolved, dnsmasq, unbound]
        default: ""
        description: The host's resolver. Empty selects the first of these that is running.
      rostra_dns_domain:
        type: str
        default: consul
        description: The domain of the agent.
      rostra_dns_port:
        type: int
        default: 8600
        description: The agent's port for DNS.
