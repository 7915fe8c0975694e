"""The routes below `/v1/agent/`."""
