"""The replicated state machine. It is pure, and must apply every log entry of every earlier release.

tables.py        lists the resources; everything below is derived from that list
kv.py, catalog.py, session.py and others   one resource each: its commands, queries and tables
resource.py      how a resource declares its tables and watch keys
rows.py          the row types; newer resources define theirs in their own file
commands.py      all commands and queries, by kind
entry.py         the encoding of a log entry
dedup.py         deduplicates retried writes, by remembering each client's results
store.py         applies entries and evaluates queries
evaluation.py    a query in progress; `cursors.py` has the lazy iterators that supply its keys
pacing.py        pauses a large command; `isolation.py` shows readers the previous state meanwhile
lookups.py       the type of what other code may read at any time
effects.py       what applied commands report to the server, such as a released lock
snapshot.py      dumps and loads the state; `restore.py` replaces it with a saved one
transaction.py   `Tx` (writes with undo) and `View` (reads that record what they depend on)
watch_keys.py    the names of what a query's result depends on
"""
