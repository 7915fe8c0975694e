"""The agent's side of a live migration from Consul. It is imported only on a host that is attached.

- The **home** is the cluster that owns keys, sessions and policy: Consul until the cut-over, and then Rostra.
- A host is **attached** if this agent follows the services and check results of the host's Consul agent.
- A host is **fronted** if nftables redirects Consul's ports to this agent's **front ports**. The agent has no
  privileges, so `rostra migrate front` installs the rules. `own_ports.py` has the form without rules.
- A host is **retired** once its Consul agent has stopped for good.

`host.py` holds the parts together.
"""
