"""Registrations and checks during an outage of the servers, and what the catalog gets when they return."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from rostra.agent.api.agent.services import settled
from rostra.agent.checks.check import Result
from rostra.agent.registration import local, recovery
from rostra.agent.registration.check_runner import CheckRunner
from tests.support.agent.anti_entropy import world
from tests.support.waiting import eventually

PROBE = {"TCP": "127.0.0.1:1", "Interval": "1h", "Status": "passing"}
TTL = {"TTL": "1h", "Status": "passing"}


@pytest.fixture(autouse=True)
def failing(monkeypatch):
    """Return the IDs of the services whose probes fail."""
    found = set()

    async def probe(self, probe, spec):
        await asyncio.sleep(0.01)
        return Result("critical" if spec.service_id in found else "passing", "probed")

    monkeypatch.setattr(CheckRunner, "_probe", probe)
    monkeypatch.setattr(local, "OUTAGE_POLL_S", 0.01)
    monkeypatch.setattr(recovery, "NOTICE_S", 0.05)
    return found


@asynccontextmanager
async def outage(w):
    """Yield a list, which gets the names of the healthy services after each later write."""
    assert not await w.sync.settled(within_s=60)
    healthy = []
    write = w.servers.write

    async def recording(command, **options):
        result = await write(command, **options)
        failed = {check_id.split(":")[1] for check_id, status in w.checks().items() if status != "passing"}
        healthy.append({row.name for row in w.services().values() if row.id not in failed})
        return result

    async with w.sync.writing:
        w.servers.write = recording
        w.local.contact.attempt_failed()
        yield healthy
        w.local.contact.leader_reported()
    assert not await w.sync.settled(within_s=60)


async def register(w, instance, sidecar=None, **fields):
    service = {"ID": instance, "Name": instance.split("-")[0], "Port": 80, "Connect": {"SidecarService": sidecar or {}}}
    await w.local.register_service(service | fields)
    await eventually(lambda: all(check.row.output for check in w.local.checks.values() if check.task))
    return w.local.services[f"{instance}-sidecar-proxy"].row


def fail(w, instance):
    w.local._runner._observe(w.local.checks[f"service:{instance}"], Result("critical", "no registry"))


@pytest.mark.parametrize("check", [PROBE, TTL], ids=["probe", "ttl"])
@pytest.mark.parametrize("sidecar", [{}, {"Check": TTL}], ids=["default checks", "own check"])
async def test_only_failures_that_outlast_the_outage_are_published(check, sidecar, failing):
    async with world() as w:
        await register(w, "web", sidecar, Check=check)
        await register(w, "dead", sidecar, Check=check)
        async with outage(w) as healthy:
            failing.add("dead")
            fail(w, "web")
            fail(w, "dead")
        if check is TTL:
            await w.local.set_ttl_status("service:web", "passing")
            await w.local.set_ttl_status("service:dead", "critical")
        await eventually(lambda: healthy and healthy[-1] == {"web", "web-sidecar-proxy"})
        assert all({"web", "web-sidecar-proxy"} <= names for names in healthy)


async def test_maintenance_is_published_at_once_and_a_silent_ttl_check_after_a_limit(monkeypatch):
    async with world() as w:
        await register(w, "web", Check=TTL)
        async with outage(w):
            fail(w, "web")
            await w.local.service_maintenance("web", True)
        assert w.checks()["service:web-sidecar-proxy:2"] == "critical"
        monkeypatch.setattr(recovery, "UPDATE_MAX_S", 0.0)
        await eventually(lambda: w.checks()["service:web"] == "critical")


async def test_response_says_that_a_failure_in_doubt_is_not_in_the_catalog():
    async def is_synced(service_id):
        response = await settled(SimpleNamespace(sync=w.sync, local=w.local), service_id)
        return "X-Rostra-Synced" not in (response.headers or {})

    async with world() as w:
        await register(w, "web", Check=TTL)
        await register(w, "down", Check={"TTL": "1h"})
        async with outage(w):
            await w.local.set_ttl_status("service:web", "warning")
        assert w.checks()["service:web"] == "passing"
        assert not await is_synced("WEB")
        assert await is_synced("down")  # it is in doubt too, but the catalog already has its failure
        await w.local.set_ttl_status("service:web", "warning")
        await eventually(lambda: w.checks()["service:web"] == "warning")
        assert await is_synced("web")


async def test_a_replaced_instance_stays_listed_until_its_successor_has_recovered():
    async with world() as w:
        first = await register(w, "web-1", Check=PROBE)
        async with outage(w) as healthy:
            await w.local.deregister_service("web-1")
            assert (await register(w, "other")).port != first.port
            assert (await register(w, "web-2", Check=PROBE)).port == first.port
            fail(w, "web-2")
        await eventually(lambda: not {"web-1", first.id} & w.services().keys())
        assert all({"web", "web-sidecar-proxy"} <= names for names in healthy)


async def test_a_successor_that_registers_first_moves_to_the_known_port():
    async with world() as w:
        first = await register(w, "web-1")
        async with outage(w):
            replica = await register(w, "web-2", Port=82, Tags=["replica"])
            fixed = await register(w, "web-3", {"Port": 21200}, Port=83)
            successor = await register(w, "web-4", Port=84)
            assert f"takes over the port of {first.id}" in w.local.port_warnings(successor)[0]
            assert not w.local.port_warnings(await register(w, "web-5"))  # the first sidecar leads to it
            await w.local.deregister_service("web-5")
            await w.local.deregister_service("web-1")
            rows = [w.local.services[one.id].row for one in (replica, fixed, successor)]
            assert [row.port for row in rows] == [replica.port, fixed.port, first.port]
            assert [bool(w.local.port_warnings(row)) for row in rows] == [True, True, False]
            assert w.local.checks[f"service:{successor.id}:1"].spec.tcp.endswith(f":{first.port}")
        assert not w.local.port_warnings(replica)
