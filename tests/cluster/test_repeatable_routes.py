"""The fast path repeats the response of a `repeatable` route only while its handler would build the same."""

import asyncio
import re
from unittest.mock import AsyncMock

import pytest

from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.blocking import driver
from rostra.server.state.access.acl import SetPolicy
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.mesh.config_entry import ChangeEntries
from rostra.server.state.mesh.intention import SetIntention
from tests.cluster.loop_work import reads
from tests.cluster.loop_work.data import FIRST
from tests.cluster.loop_work.site import running_site
from tests.support.acl_cluster import MANAGEMENT_TOKEN

pytestmark = pytest.mark.slow

CHANGES = (
    Register("hub", "192.0.2.99", node_meta={"rack": "r1"}, service={"name": "web", "tags": ("new",)}),
    Register("node-1", "192.0.2.98", checks=({"id": "new", "status": "critical"},)),
    SetIntention("svc-0", "web", "deny"),
    SetPolicy(FIRST, {"name": "policy-0", "description": "new", "rules": ""}, exists=True),
    ChangeEntries(({"Kind": "service-resolver", "Name": "web", "ConnectTimeout": 7_000_000_000},)),
)
#: Such a response depends on more than the recorded reads.
NOT_REPEATED = re.compile("near=|peer=|cached|explain")


async def respond(site, path, unique=""):
    """Return the status, the headers without the date, and the body."""
    reply = await site.api.call("GET", site.target(path), headers={"X-Consul-Token": MANAGEMENT_TOKEN, "X-N": unique})
    return reply.status, [header for header in reply.headers.items() if header[0] != "Date"], reply.body


def test_no_repeated_response_skips_a_permission_check_of_the_agent():
    assert [route.path for route in reads.read_routes() if route.repeatable and route.may is not at_servers] == []


async def test_each_request_is_checked_if_the_agent_checks_the_permission(tmp_path, monkeypatch):
    runs = []
    run = driver._run
    monkeypatch.setattr(driver, "_run", lambda reads, **how: runs.append(reads.request.target) or run(reads, **how))
    async with running_site(tmp_path / "site", 70) as site:
        for path in ("links", "discovery-chain/web"):
            for _ in range(5):
                assert (await respond(site, path))[0] == 200
            assert runs.count(site.target(path)) == 5


async def test_a_repeated_response_is_current_and_needs_no_handler(tmp_path, monkeypatch):
    runs = []
    run = driver._run
    monkeypatch.setattr(driver, "_run", lambda reads, **how: runs.append(reads.request.target) or run(reads, **how))
    routes = [route for route in reads.read_routes() if route.repeatable]
    paths = {read.path for read in reads.all_reads() for route in routes if reads.is_example(read, route)}
    changed = set()
    async with running_site(tmp_path / "site", 70) as site:
        before = {path: await respond(site, path) for path in sorted(paths)}
        for number, change in enumerate(CHANGES):
            await site.node.own_write(change)
            for path in sorted(paths):
                now = await respond(site, path)
                assert now == await respond(site, path, str(number)), (path, change)
                changed |= {path} if now[2] != before[path][2] else set()
                before[path] = await respond(site, path)
        runs.clear()
        monkeypatch.setattr(site.api.agent.servers, "call", AsyncMock())
        for path, (_, _, body) in before.items():
            if not NOT_REPEATED.search(path) and len(body) <= driver.BODY_BYTES_MAX:
                assert await respond(site, path) == before[path]
        assert runs == []
        await asyncio.gather(*(respond(site, path, "last") for path in paths))
        site.api.agent.servers.call.assert_not_called()
    assert len(changed) > len(paths) / 2
