"""The language in which operators describe a mesh, and what follows from it. Pure: values in, values out.

fields.py   what a table of fields is made of; it decodes, finds faults, shows, and gives a JSON Schema
kinds/      the table of each kind of configuration entry
entries.py  all kinds; what somebody wrote → an entry, or all its faults
chain.py    entries → the discovery chain of a service
graph.py    whether entries fit together
merge.py    central defaults and a proxy's registration → its settings
proxy_config.py  the keys of a proxy's `config`
gateways.py which routes are bound to which listeners
hosts.py    host names as gateways compare them
virtual.py  a service's address for transparent proxies
rollout.py  the weights of a canary, and when it has to go
explain.py  why a call is allowed or denied, in words
lint.py     what is lawful in entries, and probably not meant
plan.py     two sets of intentions → what is newly allowed, and newly denied
"""
