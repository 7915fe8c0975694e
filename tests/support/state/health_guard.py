"""Instances and outages that trigger the health guard."""

from collections.abc import Iterable
from typing import Any

from rostra.server.state.discovery.catalog import Register
from rostra.server.state.discovery.health_guard import SetGuard
from tests.support.state.log import Log

GUARD_ON = SetGuard(percent=50)


def instance(n: int, name: str = "web", service_id: str = "i") -> Register:
    checks = ({"id": "up", "status": "passing"}, {"id": service_id, "status": "passing", "service_id": service_id})
    return Register(f"n{n}", "10.0.0.1", service={"id": service_id, "name": name, "native": True}, checks=checks)


def report(n: int, status: str = "critical", check: str = "i", of: str = "i") -> Register:
    return Register(f"n{n}", "10.0.0.1", checks=({"id": check, "status": status, "service_id": of},))


def do(log: Log, commands: Iterable[Any]) -> None:
    for command in commands:
        log.do(command)


def outage(log: Log, instances: int, failing: int) -> None:
    do(log, [*map(instance, range(instances)), *map(report, range(failing))])
