"""An alias of a service of another node, over real queries."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from rostra.agent.checks.check import Result
from rostra.agent.checks.spec import CheckSpec
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.registration.alias_checks import follow
from rostra.server.state.discovery.catalog import Register
from tests.support.agent.anti_entropy import World, world
from tests.support.store_servers import StoreServers
from tests.support.waiting import eventually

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


@asynccontextmanager
async def followed(w: World) -> AsyncIterator[list[tuple[str, bool]]]:
    """Yield the results of an alias of the service "db", each as (status, whether it has failed)."""
    seen: list[tuple[str, bool]] = []
    assert not await w.sync.settled(within_s=60)
    spec = CheckSpec("a", "a", "alias", alias_node="n", alias_service="db")
    stop = follow(spec, w.results, lambda result, failed: seen.append((result.status, failed)))
    await eventually(lambda: seen)
    yield seen
    stop()


@pytest.mark.parametrize("check", [{"TTL": "24h"}, {"AliasService": "other"}], ids=["ttl", "alias"])
async def test_new_remote_check_has_not_failed_even_if_its_definition_changes(check: dict[str, Any]) -> None:
    async with world() as w:
        await w.local.register_service({"Name": "other", "Check": {"TTL": "24h"}})
        await w.local.register_service({"Name": "db", "Check": check})
        async with followed(w) as seen:
            results = len(seen)
            await w.local.register_service({"Name": "db", "Check": check | {"Notes": "changed"}})
            await eventually(lambda: len(seen) > results)
            assert set(seen) == {("critical", False)}


@pytest.mark.parametrize("updates", [[("critical", "refused")], [("passing", ""), ("critical", "")]])
async def test_remote_check_fails_with_a_critical_result(updates: list[tuple[str, str]]) -> None:
    async with world() as w:
        await w.local.register_service({"Name": "db", "Check": {"TTL": "24h"}})
        async with followed(w) as seen:
            for status, output in updates:
                await w.local.set_ttl_status("service:db", status, output)
                expected = status, status == "critical"
                await eventually(lambda expected=expected: seen[-1] == expected)


@pytest.mark.parametrize("check", [{"id": "external"}, {"id": "_node_maintenance", "type": "maintenance"}])
async def test_critical_remote_check_that_no_agent_runs_has_failed(check: dict[str, str]) -> None:
    servers = StoreServers()
    results = Results(servers)
    servers.apply(Register("n1", address="10.0.0.1", service={"name": "db"}, checks=(check,)))
    seen: list[bool] = []
    stop = follow(SPEC, results, lambda _result, failed: seen.append(failed))
    await eventually(lambda: seen)
    assert seen[-1]
    stop()
    await results.close()
