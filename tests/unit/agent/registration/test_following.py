"""A proxy follows the checks of the service that it represents, whichever checks it has itself."""

import random
from pathlib import Path
from typing import Any

import pytest

from rostra.agent.registration import following
from rostra.agent.registration.local import LocalAgent
from rostra.wire.conventions.serving import worst_status
from tests.support.agent.local_state import agent

PROXY = "web-sidecar-proxy"
OWN = {"CheckID": "own", "TTL": "1h", "Status": "passing"}
WEB = {"Name": "web", "Port": 80, "Check": {"CheckID": "up", "TTL": "1h", "Status": "passing"}}


def separate(**destination: object) -> dict[str, Any]:
    proxy = {"DestinationServiceName": "web", **destination}
    return {"Kind": "connect-proxy", "Name": PROXY, "Port": 21000, "Proxy": proxy}


LAYOUTS = {
    "own check": [WEB | {"Connect": {"SidecarService": {"Check": OWN}}}],
    "separate": [WEB, separate(DestinationServiceID="web")],
    "before its service": [separate(DestinationServiceID="web"), WEB],
    "by name and port": [WEB, separate(LocalServicePort=80)],
    "by address": [
        separate(LocalServicePort=80, LocalServiceAddress="127.0.0.2"),
        {"ID": "other", "Name": "web", "Address": "127.0.0.3", "Port": 80},
        WEB | {"Address": "127.0.0.2"},
    ],
}


def status_of(local: LocalAgent, service_id: str) -> str:
    return worst_status(check.row.status for check in local.checks_of(service_id))


async def register(local: LocalAgent, *definitions: dict[str, Any]) -> None:
    for definition in definitions:
        await local.register_service(definition, replace_existing_checks=True)


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_proxy_has_the_status_of_its_service_after_every_change(layout: str, tmp_path: Path) -> None:
    chance = random.Random(layout)
    async with agent(tmp_path) as local:
        await register(local, *LAYOUTS[layout])
        assert list(following.differences(local.inventory, "web")) == []
        for _ in range(40):
            status = chance.choice(("passing", "warning", "critical"))
            match chance.randrange(5):
                case 0:
                    await register(local, chance.choice(LAYOUTS[layout]))
                case 1:
                    await local.register_check({"Name": "extra", "ServiceID": "web", "TTL": "1h", "Status": status})
                case 2 if "extra" in local.checks:
                    await local.deregister_check("extra")
                case 3:
                    await local.service_maintenance("web", status == "critical")
                case _:
                    await local.set_ttl_status("up", status)
            assert status_of(local, PROXY) == status_of(local, "web")
        await local.service_maintenance("web", False)
        await local.set_ttl_status("up", "critical")
    async with agent(tmp_path) as local:
        assert status_of(local, PROXY) == "critical"


@pytest.mark.parametrize(
    "destination",
    [{"LocalServicePort": 81}, {"DestinationServiceName": "db", "LocalServicePort": 80}, {"DestinationServiceID": "x"}],
)
async def test_proxy_of_another_instance_does_not_follow(destination: dict[str, object]) -> None:
    async with agent() as local:
        await register(local, WEB, separate(**destination))
        await local.set_ttl_status("up", "critical")
        assert local.checks_of(PROXY) == []


async def test_sidecar_with_the_default_checks_gets_no_further_check() -> None:
    async with agent() as local:
        await register(local, WEB | {"Connect": {"SidecarService": {}}})
        await local.set_ttl_status("up", "critical")
        assert [check.row.type for check in local.checks_of(PROXY)] == ["tcp", "alias"]


async def test_service_whose_check_is_an_alias_of_its_proxy_recovers() -> None:
    async with agent() as local:
        await register(local, *LAYOUTS["own check"])
        await local.register_check({"Name": "via", "ServiceID": "web", "AliasService": PROXY})
        for check_id in ("own", "up"):
            for status in ("critical", "passing"):
                await local.set_ttl_status(check_id, status)
                assert status_of(local, "web") == status_of(local, PROXY) == status


@pytest.mark.parametrize("layout", ["separate", "by name and port"])
async def test_deregistering_a_failed_service_does_not_return_its_proxy_to_the_mesh(layout: str) -> None:
    async with agent() as local:
        await register(local, *LAYOUTS[layout])
        local.services[PROXY].is_new = False  # as after a sync
        await local.set_ttl_status("up", "critical")
        await local.deregister_service("web")
        assert status_of(local, PROXY) == "critical"
        await register(local, WEB)
        assert status_of(local, PROXY) == "passing"


async def test_proxy_stops_following_a_service_that_has_moved_to_another_port() -> None:
    async with agent() as local:
        await register(local, *LAYOUTS["by name and port"])
        local.services[PROXY].is_new = False
        await local.set_ttl_status("up", "critical")
        await register(local, WEB | {"Port": 81})
        assert local.checks_of(PROXY) == []
