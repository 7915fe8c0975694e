"""The rules of a live migration from Consul that the servers, the agent and the CLI share.

`server/migration/__init__.py` defines the terms.
"""
