"""Builds, connects, starts and stops the parts of one agent. Each module imports only those listed before it.

lifetime.py          background tasks, and the steps of shutdown
auto_encrypt.py      the HTTPS certificate from the mesh CA; `listener_tls.py` has the contexts of the TLS ports
own_node.py          the node's configuration, role and identity
server_search.py     known servers and join addresses
departure.py         leaving the cluster, and announcing a restart
offline.py           the offline state
access.py            applies the access policy of the servers to all parts
migration_loader.py  imports `migration/` only on a host that needs it
parts.py             `Agent`, with the local state, the caches and the proxies' snapshots
listening.py         the HTTP API, and what all listeners share
mesh.py              the xDS ports, Envoy and the sidecars
connection.py        the link to a server
join_port.py         the join port
dns.py               the DNS server
reloading.py         applies a reloaded configuration
running.py           `RunningAgent`, which has the order of startup
"""
