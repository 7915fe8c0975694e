"""The tests of `rostra doctor`. They find problems on this host even when the agent is not running.

facts.py      the facts about the host, the agent and the servers, as plain values
host.py       probes of the host: files, disk, ports, processes, resolver
servers.py    probes of the servers, with this node's own certificate
links.py      the problems of links to other datacenters (pure)
checklist.py  the advice of the production checklist (pure)
examine.py    runs all probes concurrently, with a timeout
judges/       the function of each test, by subject (pure)
findings.py   the table of tests, and their evaluation against the facts (pure)
"""
