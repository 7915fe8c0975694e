"""The schema of each kind of configuration entry. Names, defaults and the start of error messages follow Consul.

kind.py        the class `Kind`
parts.py       tables and rules that several kinds share
defaults.py    service-defaults, proxy-defaults, mesh, exported-services
routing.py     service-router, service-splitter, service-resolver
intentions.py  service-intentions, jwt-provider
gateways.py    the three gateways, their routes and certificates
traffic.py     kinds that Consul lacks: fault-injection, rate-limit
telemetry.py   telemetry, and the resulting policy for one proxy
"""
