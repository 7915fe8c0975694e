"""HTTP requests to the nodes of an archive, and the comparison of their responses."""

import json
from collections.abc import Iterable
from typing import Any

from tests.support.processes import Agent


def call(agent: Agent, method: str, path: str, body: Any = None, token: str = "") -> Any:
    """Send a request that must succeed, and return its JSON."""
    answer = agent.api.request(method, _url(path, token), body)
    assert answer.status == 200, f"{method} {path}: {answer.status} {answer.text}"
    return json.loads(answer.body or "null")


def status_of(agent: Agent, path: str, token: str) -> int:
    return agent.api.get(_url(path, token)).status


def read_all(agent: Agent, paths: Iterable[str], token: str) -> dict[str, Any]:
    return {path: call(agent, "GET", path, token=token) for path in paths}


def differences(before: Any, after: Any, where: str = "") -> list[str]:
    """List the values of `before` that `after` lacks or has changed. A later release may add fields."""
    if isinstance(before, dict) and isinstance(after, dict):
        return [d for key, value in before.items() for d in differences(value, after.get(key), f"{where}.{key}")]
    if isinstance(before, list) and isinstance(after, list) and len(before) == len(after):
        return [d for n, pair in enumerate(zip(before, after)) for d in differences(*pair, f"{where}[{n}]")]
    return [] if before == after else [f"{where}: {before!r} became {after!r}"]


def _url(path: str, token: str) -> str:
    return f"/v1/{path}{'&' if '?' in path else '?'}token={token}"
