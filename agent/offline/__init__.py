"""`offline_start`: the agent stores what DNS, the proxies and applications need while no server responds.

The agent is *offline* while it cannot reach a server that has a leader. A *record* is one stored result. A change is
*restrictive* if it may take a permission away; it must be *committed* to disk before the host applies it (ADR 43).

state.py          puts the parts together, notices an outage, and reports how long the host can go on
outage.py         the phase of the outage, and the age limit
state_file.py     a file of records (`record.py`), and the stamp that invalidates it when it cannot be written
watch.py          one watch with its record; `dns_watches.py` and `state.py` decide which are stored
own_services.py   this host's services with their current checks
api_reads.py      answers reads of the HTTP API from the records, which `api_watches.py` keeps for `subjects.py`
tokens.py         the permissions of ACL tokens
leaves.py         the proxies' leaf certificates and keys
"""
