"""Writes configuration entries, and observes which instances an upstream reaches."""

import socket
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from tests.support.mesh.two_services import Mesh
from tests.support.mesh_entries import entry
from tests.support.processes import Agent, eventually


def heard(connection: socket.socket) -> str:
    with suppress(ConnectionError):
        return connection.recv(16).decode()
    return ""


def greetings(mesh: Mesh, count: int = 21) -> Iterator[str]:
    """So many that one of two instances is missed less than once in a million."""
    for _ in range(count):
        with mesh.connect() as connection:
            yield heard(connection)


def reaches(mesh: Mesh, *names: str) -> None:
    eventually(f"web reaches just {names}", lambda: set(greetings(mesh)) == set(names), 20)


def write(agent: Agent, kind: str, name: str, **fields: Any) -> None:
    agent.api.done("/v1/config", entry(kind, name, **fields))
