"""The package of `program.py`, the entry point that starts Envoy.

That module stays here because its name must not change between releases. All other Envoy code is in `agent/`.
"""
