"""Only the entry point `program.py`, whose name cannot change. Everything else about Envoy is in `agent/`."""
