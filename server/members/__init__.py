"""Cluster membership: bootstrap, enrolment of nodes, and changes to the list of servers.

bootstrap_file.py       the cluster's members before there is a Raft log, and how they are read
bootstrap_protocol.py   the pure protocol by which the first servers agree on a cluster
bootstrap.py            runs that protocol with files, RPC and timers
enrolment.py            binds each node name to a key
policy_agreement.py     reports servers whose access policies differ
required_ca.py          asks a newcomer for a certificate besides the shared secret
clones.py               refuses a second process with a node's key
roster.py               adds and removes servers
rediscovery.py          finds the cluster again after this server was removed or changed its address
introduction.py         lets a server reach one whose member list is too old to include it
incarnation.py          records that a server has run in this data directory, and how far its log went
autopilot.py            promotes healthy servers and removes dead ones
divergence.py           compares this server's writes with those of the other servers
clock_monitor.py        compares this server's clock with those of the other servers
"""
