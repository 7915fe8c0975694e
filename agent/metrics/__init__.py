"""The ways of this host's numbers to other programs. `agent/measured.py` gathers those of agent and core.

proxies.py        asks the proxies for theirs, and serves envoy_prometheus_bind_addr
envoy_names.py    pure: one text of them all, under Envoy's names
statsd.py         pushes them to statsd, statsite and DogStatsD
certificates.py   when each certificate of this host ends
"""
