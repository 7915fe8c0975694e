"""An alias of a service of another node, over real queries."""

from __future__ import annotations

import asyncio

import pytest

from rostra.agent.checks.check import Result
from rostra.agent.checks.spec import CheckSpec
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.registration.alias_check import follow
from rostra.server.state.discovery.catalog import Register
from tests.support.store_servers import StoreServers

SPEC = CheckSpec("a", "a", "alias", alias_node="n1", alias_service="db")


async def test_remote_alias_gets_initial_status() -> None:
    servers = StoreServers()
    results = Results(servers)
    servers.apply(Register("n1", address="10.0.0.1", service={"name": "db"}))
    servers.disconnect()  # the answers come a while after the questions
    seen: asyncio.Queue[Result] = asyncio.Queue()
    stop = follow(SPEC, results, lambda result, _has_failed: seen.put_nowait(result))
    asyncio.get_running_loop().call_soon(servers.reconnect)
    async with asyncio.timeout(30):
        assert (await seen.get()).status == "passing"
    stop()
    await results.close()


@pytest.mark.parametrize(("output", "has_failed"), [("No result since the host booted", False), ("refused", True)])
async def test_remote_check_without_a_result_is_no_failure(output: str, has_failed: bool) -> None:
    servers = StoreServers()
    results = Results(servers)
    check = {"id": "c", "name": "c", "status": "critical", "output": output}
    servers.apply(Register("n1", address="10.0.0.1", service={"name": "db"}, checks=(check,)))
    seen: asyncio.Queue[tuple[str, bool]] = asyncio.Queue()
    stop = follow(SPEC, results, lambda result, failed: seen.put_nowait((result.status, failed)))
    async with asyncio.timeout(30):
        assert await seen.get() == ("critical", has_failed)
    stop()
    await results.close()
