"""The connections of links: TLS, dialling, heartbeats and the recorded state. Start with `connections.py`."""
