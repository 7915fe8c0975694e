"""An `Agent` with only the parts that a test exercises."""

from types import SimpleNamespace
from typing import Any

from rostra.agent.context import Agent
from rostra.agent.proxies.snapshots.host_denies import HostDenies

_OMITTED = ("local", "leaves", "proxies", "envoys", "flows", "force_leave", "leave", "join", "reload")


def partial_agent(servers: Any, results: Any, **parts: Any) -> Agent:
    """Return an agent in which the required parts that `parts` omits are None. Its host has Envoy and no denies."""
    parts.setdefault("proxies", SimpleNamespace(has_envoy=True, host_denies=HostDenies(lambda: None)))
    return Agent(servers=servers, results=results, **(dict.fromkeys(_OMITTED) | parts))
