"""The Unix socket on which every agent with a data directory serves its API."""

from pathlib import Path


def api_socket(directory: str) -> Path:
    """Return the path of the agent's local API socket in this data directory."""
    return Path(directory) / "agent.sock"
