"""This node's services and checks, and their synchronisation with the catalog.

local.py           registers services and checks, and runs the checks; `inventory.py` indexes them
local_files.py     stores them; `wal.py` makes many changes durable at once
anti_entropy.py    finds and removes differences from the catalog
bounds.py          splits a registration into commands, and refuses one that is too large
refusals.py        reports refused registrations to the leader
service_token.py   creates a token for a service on request
proxy_choice.py    chooses Envoy or the built-in proxy for each listener; `sidecar_ports.py` assigns ports
"""
