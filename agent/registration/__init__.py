"""This node's services and checks, and their synchronization with the catalog.

local.py           the registry; `inventory.py` indexes it, and `changes.py` notifies listeners
check_runner.py    runs the checks and applies their results; `alias_checks.py` mirrors other services
last_run.py        whether the stored statuses are outdated by a reboot
drains.py          the deregistered proxies that still finish their calls
store.py           persists registrations, in the files of `local_files.py` and `wal.py`
anti_entropy.py    syncs with the catalog; `catalog_view.py` has the catalog's side, and `sync_plan.py` the writes
leader_report.py   tells the leader about refused writes, host denies and the problems of proxies
bounds.py          splits a registration into commands, and refuses one that is too large
service_token.py   creates a token for a service on request
usage_report.py    tells the servers which tokens this node uses
proxy_choice.py    chooses Envoy or the built-in proxy for each listener; `sidecar_ports.py` assigns ports
"""
