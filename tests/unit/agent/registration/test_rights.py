"""ACL permissions for registering with an agent, in every spelling of a definition."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from rostra.agent.registration.local import LocalAgent
from rostra.wire.errors import Denied
from tests.support.authorizers import Only

MINE = Only("mine")
CHECK = {"Name": "c", "TTL": "10m"}


@pytest.fixture
async def local() -> AsyncIterator[LocalAgent]:
    local = LocalAgent(node="n", random=lambda: 0.0, port_is_busy=lambda address, port: False)
    await local.start()
    await local.register_service({"Name": "db", "Check": {**CHECK, "CheckID": "of-db"}})
    yield local
    await local.stop()


def sidecar(**fields: Any) -> dict[str, Any]:
    return {"Name": "mine", "Connect": {"SidecarService": fields}}


@pytest.mark.parametrize(
    "definition",
    [
        {"Name": "db"},
        {"name": "db", "ID": "another"},
        {"Service": "db", "ID": "another"},
        {"Name": "mine", "id": "db"},
        {"Name": "mine", "Kind": "connect-proxy", "Port": 1, "Proxy": {"destination_service_name": "db"}},
        {"Name": "mine", "Check": {**CHECK, "check_id": "of-db"}},
        sidecar(Name="db"),
        sidecar(Proxy={"DestinationServiceName": "db"}),
        {"Name": "mine", "connect": {"sidecar_service": {"Checks": [{**CHECK, "ID": "of-db"}]}}},
    ],
)
async def test_service_registration_needs_write_on_all_affected_names(
    local: LocalAgent, definition: dict[str, Any]
) -> None:
    with pytest.raises(Denied):
        await local.register_service(definition, can=MINE)
    assert list(local.services) == ["db"]
    assert local.checks["of-db"].row.service_id == "db"


@pytest.mark.parametrize(
    "definition",
    [
        CHECK,  # of the node
        {**CHECK, "ServiceID": "db"},
        {**CHECK, "service_id": "db"},
        {**CHECK, "ServiceID": "nowhere"},  # whether it is there is nobody's to learn
        {**CHECK, "ServiceID": "mine", "id": "of-db"},
        {**CHECK, "ServiceID": "mine", "check_id": "of-db"},
    ],
)
async def test_check_registration_needs_write_on_all_affected_names(
    local: LocalAgent, definition: dict[str, Any]
) -> None:
    await local.register_service({"Name": "mine"}, can=MINE)
    with pytest.raises(Denied):
        await local.register_check(definition, can=MINE)
    assert list(local.checks) == ["of-db"]


async def test_caller_can_register_own_service_with_sidecar_and_checks(local: LocalAgent) -> None:
    await local.register_service(sidecar() | {"Check": CHECK}, can=MINE)
    await local.register_check({**CHECK, "ServiceID": "mine"}, can=MINE)
    assert list(local.services) == ["db", "mine", "mine-sidecar-proxy"]
