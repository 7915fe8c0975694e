"""Check IDs that have a meaning for the agent cannot be taken by a definition, so maintenance always takes effect."""

import pytest

from rostra.agent.config import load
from rostra.server.state.discovery.catalog import Deregister, Register
from rostra.server.state.key_value.txn import transact
from rostra.wire.errors import BadRequest
from tests.support.agent.local_state import agent, statuses
from tests.support.authorizers import Only
from tests.support.store_servers import StoreServers

RESERVED = [
    "_node_maintenance",
    "_NODE_Maintenance",
    "_service_maintenance:db",
    "_Service_Maintenance:DB",
    "_envoy:db-sidecar-proxy",
]
SERF = ["serfHealth", "SERFHEALTH"]
PASSING = {"TTL": "1h", "Status": "passing"}
IN_MAINTENANCE = {"_node_maintenance": "critical", "_service_maintenance:db": "critical"}


async def enable_maintenance(local):
    await local.node_maintenance(True)
    await local.service_maintenance("db", True)


@pytest.mark.parametrize("check_id", RESERVED + SERF)
async def test_reserved_id_is_refused_over_http(check_id):
    check = {"CheckID": check_id, "Name": "x", **PASSING}
    async with agent() as local:
        await local.register_service({"Name": "web"})
        for register, definition in (
            (local.register_check, {"ID": check_id, "Name": "x", "ServiceID": "web", **PASSING}),
            (local.register_check, {"Name": check_id, **PASSING}),
            (local.register_service, {"Name": "web", "Check": check}),
            (local.preview_service, {"Name": "web", "Checks": [check]}),
            (local.register_service, {"Name": "web", "Connect": {"SidecarService": {"Check": check}}}),
        ):
            with pytest.raises(BadRequest, match=f"check ID '{check_id}' is taken"):
                await register(definition)
        assert list(local.services) == ["web"]
        assert statuses(local) == {}


@pytest.mark.parametrize("check_id", RESERVED)
@pytest.mark.parametrize("way", ["check", "service", "sidecar"])
async def test_check_in_a_file_runs_under_another_id(check_id, way):
    check = {"id": check_id, "name": "x", **PASSING}
    async with agent() as local:
        await local.register_service({"Name": "db"})
        for _ in range(2):  # the second time is a reload
            if way == "check":
                await local.register_check(check, from_file=True)
            else:
                part = {"check": check} if way == "service" else {"connect": {"sidecar_service": {"check": check}}}
                await local.register_service({"name": "web", **part}, from_file=True)
            await enable_maintenance(local)
            assert statuses(local) == {f"renamed:{check_id}": "passing", **IN_MAINTENANCE}


async def test_maintenance_and_http_checks_of_a_service_from_a_file_survive_a_restart(tmp_path):
    async with agent(tmp_path) as local:
        await local.register_service({"name": "db"}, from_file=True)
        await local.register_check({"Name": "extra", "ServiceID": "db", **PASSING})
        await enable_maintenance(local)
    async with agent(tmp_path) as local:
        announced = []
        local.on_change(lambda: announced.append(statuses(local)))
        await local.register_service({"name": "db"}, from_file=True)
        assert announced == [{"extra": "passing", **IN_MAINTENANCE}]
    async with agent(tmp_path) as local:  # the files do not define it any more
        await local.forget_orphans()
    async with agent(tmp_path) as local:
        await local.register_service({"name": "db"}, from_file=True)
        assert statuses(local) == {"_node_maintenance": "critical"}


def catalog():
    servers = StoreServers()
    for name in ("web", "db"):
        servers.apply(Register("n", "127.0.0.1", service={"name": name}))
    return servers


def check_of_web(check_id, key="id"):
    return Register("n", skip_node_update=True, checks=({key: check_id, "service_id": "web", "status": "passing"},))


@pytest.mark.parametrize("check_id", RESERVED + SERF)
def test_service_token_cannot_take_a_reserved_id_in_the_catalog(check_id):
    tables = catalog().store.tables
    for command in (check_of_web(check_id), check_of_web(check_id, "name"), transact([check_of_web(check_id)])):
        assert not command.allowed(Only("web"), tables)
        assert command.allowed(Only(""), tables)


@pytest.mark.parametrize("check_id", ["_service_maintenance:web", "_envoy:web", "_envoy:Web-sidecar-proxy", "_node"])
def test_service_token_writes_the_reserved_checks_of_its_own_service(check_id):
    assert check_of_web(check_id).allowed(Only("web"), catalog().store.tables)


def test_service_token_cannot_end_the_maintenance_of_others_in_the_catalog():
    servers = catalog()
    checks = ({"id": "_node_maintenance"}, {"id": "_service_maintenance:db", "service_id": "db"})
    servers.apply(Register("n", skip_node_update=True, checks=checks))
    for check_id in RESERVED[:4]:
        assert not Deregister("n", check_id=check_id).allowed(Only("web"), servers.store.tables)


def test_validation_warns_of_a_reserved_id_and_names_the_file(tmp_path):
    (tmp_path / "web.hcl").write_text('check { id = "_node_maintenance" ttl = "1h" }')
    (warning,) = [text for text in load(["-dev", f"-config-dir={tmp_path}"]).warnings if "reserved" in text]
    assert "web.hcl" in warning
    assert "runs as 'renamed:_node_maintenance'" in warning
