"""The files in which a node saves the servers that it knows. One is read before the server process is spawned."""

import json
from pathlib import Path

from rostra.runtime.storage import damaged_files
from rostra.wire.values.address import host_port

#: A client's current list. On a server, it keeps the list from the join, which the server process uses to bootstrap.
FILE_NAME = "servers.json"
#: The current list of a server's agent, which needs it if its own server process does not respond at the next start.
FALLBACK_FILE_NAME = "fallback-servers.json"


def joined_servers(directory: Path) -> list[str]:
    """Return the "host:port" of each server saved in `directory`."""
    try:
        return [host_port(host, port) for host, port, _ in damaged_files.read(directory / FILE_NAME, parse) or ()]
    except OSError, damaged_files.Damaged:
        return []


def parse(data: bytes) -> list[tuple[str, int, str]]:
    """Return the host, port and key hash of each server."""
    servers = [(row["host"], row["port"], row["key_hash"]) for row in json.loads(data)]
    if not all(isinstance(host, str) and port in range(65536) for host, port, _ in servers):
        raise ValueError("invalid address")
    return servers
