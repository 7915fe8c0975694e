"""The DNS server that every agent runs on port 8600.

    name.py           parses a query's name into a Lookup (service, node, address, ...)   pure
    answer.py         builds an AnswerPlan (rcode and records) for a Lookup               pure
    alias.py          follows CNAME chains                                                pure
    message.py        wire format: parses queries, encodes and truncates replies          pure
    rate_limit.py     limits UDP replies to untrusted clients                             pure
    load_shedding.py  drops the datagrams of flooding senders                             pure
    rotation.py       orders and encodes an answer's records for round-robin              pure
    datacenters.py    selects the records of other datacenters                            pure
    source.py         the interface to the catalog
    resolver.py       turns a query packet into a reply, with caches and without sockets
    watches.py        the watched catalog data, and the answers that depend on it
    datacenter_planner.py  plans answers and failover across datacenters
    large_plans.py    plans the answers that need large data, in steps
    recurse.py        forwards other names to recursors
    serve.py          UDP and TCP sockets
    wildcard.py       replies from the address that was asked, on 0.0.0.0 and ::
    text.py           record types and replies as text

The agent implements `Source` (`agent/views/dns_source.py`) and starts `serve.DnsServer`. This package imports neither
agent nor server.
"""
