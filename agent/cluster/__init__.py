"""The agent's side of the cluster: its connection to a server, its cache, and its tokens.

interface.py        what the rest of the agent may ask of the servers
server_link.py      the RPC connection to one server
server_lag.py       whether that server has older data than this agent has seen
shared_barrier.py   read barriers from the memory of the server process on this host
cache.py            the result cache: `entries.py` keeps what `read_batches.py` reads; `live.py` has the watches
row_set.py          the rows of a result, and the response bodies that are rendered from them
known_locks.py      whether a read of keys can concern a lock
known_servers.py    the servers that this agent knows; `server_order.py` chooses among them
saved_servers.py    the file in which they are saved
join.py             the join port, 8301; `discovery.py` and `clouds.py` find servers
first_join.py       retries a starting node's join, also at the hosts of `retry_join`
token_join.py       joins with a join token; `enrolment.py` obtains and renews the node's certificate
indirect_probe.py   probes unreachable nodes for the leader
tokens.py           the agent's own ACL tokens; `authorizers.py` resolves the token of a request
server_process.py   the server process of a server agent, as its child or beside it
server_fallback.py  uses the other servers while that process restarts
"""
