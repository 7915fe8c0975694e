"""The replicated state machine. It is pure, and must apply every log entry of every earlier release.

`engine/` has the means with which resources are written. Each other subpackage has the resources of one subject, and
a resource is one module with its commands, queries and tables. These modules combine them:

tables.py           lists the resources; everything below is derived from that list
commands.py         all commands and queries, by kind
required_level.py   the feature level that each command needs
replay_rules.py     the feature levels at which the effect of an entry changed; any module here may import it
isolation.py        shows readers the previous state while a large command is paused
walks.py            iterates over large tables, for readers outside this package
store.py            applies entries and evaluates queries
"""
