"""An HTTP API whose health guard holds back a failure."""

from typing import Any

import pytest

from rostra.server.state.discovery.catalog import Register
from tests.support.api.server import Api
from tests.support.state.health_guard import GUARD_ON


def report(api: Api, status: str, *numbers: int, **more: Any) -> None:
    for n in numbers:
        check = {"id": "c", "status": status, "service_id": "web", "output": "refused", **more}
        api.servers.apply(Register(f"n{n}", f"10.0.0.{n}", service={"name": "web", "port": 80}, checks=(check,)))


@pytest.fixture
async def held(api: Api) -> Api:
    """n1 to n3 are out, and n4 is held."""
    await api.agent.start_index.ensure_known(api.agent.servers)  # so that the agent lists the guard's event
    api.servers.apply(GUARD_ON)
    for status in ("passing", "critical"):
        report(api, status, 1, 2, 3, 4)
    return api
