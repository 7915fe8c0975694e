"""Compile Envoy's xDS resources. All modules but `program` and `pinned` are pure.

`resources.py` is the entry point. It compiles a proxy's snapshot and its `Traffic` (`traffic.py`) to plain dicts in the
JSON form of Envoy's API v3. `session.py` decides which of them to send, and `protos.py` encodes them. The built-in
proxy imports none of this.
"""
