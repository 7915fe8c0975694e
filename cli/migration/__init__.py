"""Migration from Consul: the steps of `rostra migrate`, and the copier process of a live migration.

The leader starts that process, `worker.py`, by name: see `server/migration/copier.py`.

`server/migration/__init__.py` defines the terms.
"""
