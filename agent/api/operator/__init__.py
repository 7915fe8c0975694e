"""The routes below `/v1/operator/`."""
