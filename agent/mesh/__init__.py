"""The mesh on this host: a proxy for each sidecar, and all that it needs to know.

proxycfg.py        a proxy's snapshot, kept current
watched.py         the answers that it is made of
leaf.py            leaf certificates of this host's services
revocation.py      which proxies are closed because a token is refused; closed_snapshot.py closes the built-in one
sidecars.py        which proxies this host runs
proxy_processes.py their processes, of the agent or of a unit of their own
sidecar_ports.py   their ports
connections.py     their open connections, by way of orders.py

For Envoy:

division.py, envoys.py             which listeners are Envoy's, and which processes that takes
placement.py, handover.py          how a listener moves between Envoy and the built-in proxy
traffic.py, tiers.py               what it needs beside a snapshot
ads_ports.py, ads.py, feed.py      how it gets that
envoy_process.py, envoy_admin.py   its process
envoy_health.py, figures.py        what it refuses, and what it has counted
"""
