"""Requests to both sides of a migration: a real Consul and a Rostra cluster, both with ACLs."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.acl.default_deny import MANAGEMENT
from tests.support.processes import Agent, Done
from tests.support.real_consul import Asked

FIRST = "99999999-2222-3333-4444-555555555555"  # Consul's management token
ACLS = f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ master = "{FIRST}" agent = "{FIRST}" }} }}'

Ask = Callable[..., Any]


class Sides(NamedTuple):
    consul: Ask
    rostra: Ask
    agent: Agent
    source: list[str]  # how the command is told of Consul
    directory: Path  # configuration of our agent

    def migrate(self, what: str, *words: str) -> Done:
        return self.agent.rostra("migrate", what, *self.source, *words)

    def copy(self, *words: str) -> dict[str, Any]:
        """Run the copy, which must succeed, and return its report for each resource."""
        done = self.migrate("cluster", f"-token={MANAGEMENT}", "-format=json", *words)
        assert done.status in (0, 2), done.err
        return dict(json.loads(done.out)["Resources"])


def asking(host: str, port: int, token: str) -> Ask:
    """Build requests to one side that return the response and fail unless the status is 200."""

    def ask(method: str, path: str, body: Any = None) -> Any:
        connection = Asked(host, port)
        try:
            status, said = connection(method, path, body, **{"X-Consul-Token": token})
        finally:
            connection.close()
        assert status == 200, f"{method} {path}: {status} {said}"
        return said

    return ask


def secret(n: int) -> str:
    return f"{n:08}-aaaa-bbbb-cccc-dddddddddddd"
