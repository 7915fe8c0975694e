"""Builds, connects, starts and stops the parts of one server. Each module imports only those listed before it.

lifetime.py      background tasks and exit statuses
host.py          the data directory, the identity and the RPC port
candidates.py    the addresses at which other servers may be
server_list.py   the list of servers
parts.py         the node and the parts around it, with the leader's duties
raft.py          the Raft log
endpoint.py      the RPC endpoint and the table of RPC methods
node_keys.py     closes the connections of revoked keys
trusted_cas.py   updates the CAs that the listeners trust
server.py        `Server`, which has the order of startup and shutdown
"""
