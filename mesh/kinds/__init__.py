"""The table of each kind of configuration entry. Names, defaults and the first words of refusals are Consul's.

kind.py        what a kind declares
parts.py       blocks and rules that stand in several kinds
defaults.py    service-defaults, proxy-defaults, mesh, exported-services
routing.py     service-router, service-splitter, service-resolver
intentions.py  service-intentions, jwt-provider
gateways.py    the three gateways, their routes and certificates
traffic.py     those that Consul lacks: fault-injection, rate-limit
telemetry.py   telemetry, and what of it counts for one proxy
"""
