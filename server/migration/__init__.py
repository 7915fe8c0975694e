"""The leader's side of a live migration from Consul. Only `server/methods/migration.py` imports it, on first use.

- The *home* is the cluster that accepts writes.
- A *hold* is the short phase in which agents delay writes, so that the home can change.
- The *fence* is a change of Consul's ACL policies that forbids writing keys there.
- A *stand-in* is a session in Consul that holds the locks of a session that only Rostra has.
- The *marker* is a key in Consul that stores the index of Rostra up to which everything is copied.
- A phase is *settled* if it is not a hold, and this leader has claimed the right to change the migration's state.
- *Objects* are everything but keys and sessions: ACLs, the catalog, entries, intentions and prepared queries.

See docs/internals/migration.md.
"""
