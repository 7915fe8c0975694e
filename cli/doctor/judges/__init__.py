"""The functions that judge the facts for each test in the table of `findings.py`, by subject. They do no IO.

verdict.py      the result of a test, and what several tests share
files.py        the configuration, the data directory and its disk
processes.py    addresses, ports, the agent, the server process and the proxies
upkeep.py       nftables rules and replaced libraries
credentials.py  certificates and tokens
cluster.py      the servers
dns.py          DNS
sites.py        other datacenters, and a live migration
"""
