"""Configuration entries of the service mesh, and everything that is computed from them. Pure: no IO and no clock.

fields.py        the schema system: decoding, validation, rendering and JSON Schema
kinds/           the schema of each kind of configuration entry; `entries.py` decodes any of them
expressions.py   regular expressions as Envoy compiles them
chain.py         compiles discovery chains; `graph.py` validates entries against each other
bootstrap.py     the order in which bootstrap entries are written, and substitutes for refused intentions
merge.py         merges central defaults into a proxy's registration; `proxy_config.py` has its `config` keys
route_defaults.py  chooses the timeouts and retries of a route
authorizers.py   finds authorization services that would call themselves
gateways.py      binds routes to listeners; `hosts.py` compares host names
client_networks.py  the client addresses that a route refuses
virtual.py       virtual IPs for transparent proxies
rollout.py       canary weights and rollback conditions
explain.py       explains why a call is allowed or denied
support.py       declares which proxies apply a field
unapplied.py     lists those declarations; refusals and warnings for fields that are not applied
ineffective.py   protections that cannot work as they are written; `needs_http.py` adds those that depend on others
lint.py          warns about valid entries that are probably mistakes; `stricter_results.py` compares with 0.7
plan.py          compares two sets of intentions; `replay.py` tests them against recorded traffic
flows.py         traffic counters and their aggregation; `paths.py` groups request paths
log_format.py    access log formats, and the redaction of tokens
"""
