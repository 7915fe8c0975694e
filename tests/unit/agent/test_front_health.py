"""Copied checks keep their results while Consul's agent cannot be read, and a stopped agent drains the host."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from rostra.agent.migration import services
from rostra.agent.migration.attachment import Attachment
from rostra.agent.migration.consul import ConsulAgent, tls_context
from rostra.agent.migration.host import FAILED_PROBES_MAX, Liveness
from rostra.agent.registration.local import LocalAgent
from tests.support.ports import kept_port

WEB = {"ID": "web", "Service": "web", "Port": 80}
CHECK = {"CheckID": "up", "ServiceID": "web", "Name": "up", "Notes": "", "Status": "passing", "Output": ""}
WHOLE = {"/v1/agent/services": {"web": WEB}, "/v1/agent/checks": {"up": CHECK}}
EMPTY = {"/v1/agent/services": {}, "/v1/agent/checks": {}, "/v1/agent/self": {}}


@pytest.fixture
async def host():
    """Provide an attached host. Its Consul agent refuses every path that is not in `responses`.

    A request for a list first takes the next of `states`, if there is one.
    """
    states = []
    responses = {
        **WHOLE,
        "/v1/catalog/node/n": {"Services": {"web": WEB}},
    }

    async def respond(request):
        if states and request.path in WHOLE:
            responses.update(states.pop(0))
        if request.path == "/v1/agent/service/web" and "/v1/agent/self" in responses:
            return web.Response(status=404)
        return web.json_response(responses.get(request.path), status=200 if request.path in responses else 403)

    local = LocalAgent(node="n", has_acls=True)
    await local.start()
    async with RawTestServer(respond) as server:
        attachment = Attachment(f"http://127.0.0.1:{server.port}", "of-host")
        consul = ConsulAgent(attachment, tls_context(attachment))
        followed = services.FollowedServices(local, consul, attachment, AsyncMock())
        await followed.copy()
        yield SimpleNamespace(local=local, consul=consul, followed=followed, responses=responses, states=states)
        await consul.close()
    await local.stop()


@pytest.mark.parametrize("left", [{}, {"/v1/agent/services": {}, "/v1/agent/checks": {}}], ids=["refused", "hidden"])
async def test_checks_are_renewed_while_consul_cannot_be_read(host, monkeypatch, left):
    renew = AsyncMock(wraps=host.local.set_ttl_status)
    monkeypatch.setattr(host.local, "set_ttl_status", renew)
    monkeypatch.setattr(services, "TTL_S", 0)
    host.responses.clear()
    host.responses.update(left)

    await host.followed.copy()

    renew.assert_awaited_once_with("up", "passing", "")
    assert "rostra migrate attach" in host.followed.problems[0]


@pytest.mark.parametrize("reads_before", range(4))
async def test_deregistration_never_leaves_a_service_without_its_check(host, reads_before):
    host.states += [*[WHOLE] * reads_before, EMPTY]

    while host.local.services:
        assert "up" in host.local.checks
        await host.followed.copy()

    assert not host.followed.problems


@pytest.mark.parametrize("states", [(WHOLE, EMPTY), (EMPTY, EMPTY), (EMPTY, WHOLE)])
async def test_reload_of_consuls_agent_removes_nothing(host, states):
    host.states += [*states, WHOLE]

    await host.followed.copy()

    assert "web" in host.local.services
    assert "up" in host.local.checks


async def test_lasting_removal_of_a_check_applies_in_the_same_pass(host):
    host.states.append(EMPTY | {"/v1/agent/services": {"web": WEB}})

    await host.followed.copy()

    assert "web" in host.local.services
    assert "up" not in host.local.checks


async def test_host_token_registers_only_what_consuls_catalog_has_accepted(host):
    host.responses["/v1/agent/services"] = {"web": WEB | {"Port": 81}, "db": {"ID": "db", "Service": "db"}}

    await host.followed.copy()

    assert [(one.row.id, one.row.port, one.token) for one in host.local.services.values()] == [("web", 80, "of-host")]


async def test_only_a_stopped_agent_drains_the_host(host):
    probes = Liveness(host.local, host.consul, host.followed.copy)
    running = host.consul.address
    host.responses.clear()
    for address in (running, f"http://127.0.0.1:{kept_port()}", running):
        attachment = Attachment(address)
        host.consul.configure(attachment, tls_context(attachment))
        for _ in range(FAILED_PROBES_MAX + 1):
            await probes.probe()
        assert [check.row.status for check in host.local.checks_of("")] == ([] if address == running else ["critical"])
