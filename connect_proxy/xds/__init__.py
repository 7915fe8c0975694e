"""Holds only `program.py`, the entry point that starts Envoy, whose module name must not change.

All other Envoy code is in `agent/`.
"""
