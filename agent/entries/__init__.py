"""Validate configuration entries, for the HTTP API, the agent's own configuration and the CLI."""
