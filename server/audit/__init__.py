"""The audit log: Raft log segments that are archived instead of deleted, and a subprocess that reads them."""
