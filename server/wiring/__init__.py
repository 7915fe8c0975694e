"""Builds, connects, starts and stops the parts of one server. Each module imports only those listed before it.

lifetime.py      background tasks and exit statuses
host.py          the data directory, the identity and the RPC port
parts.py         the node and the parts around it, with the leader's duties and the list of servers
raft.py          the Raft log
endpoint.py      the RPC endpoint and the table of RPC methods
server.py        `Server`, which has the order of startup and shutdown; its listeners, and whom they trust
"""
