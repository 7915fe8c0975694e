"""This agent's place in the cluster: its session with a server, what it reads there, and whom it knows.

servers_port.py    what the rest of the agent may ask of the servers
servers.py         the one session with a server, over RPC
results.py         the result cache and shared watches
join.py            port 8301: finding servers, and looking after other agents
witness.py         probes silent nodes for the leader
known_servers.py   the servers that this agent knows
choice.py          which of them is its own
enrolment.py       the certificate of this node
core_process.py    the core of a server agent, as its child or beside it
"""
