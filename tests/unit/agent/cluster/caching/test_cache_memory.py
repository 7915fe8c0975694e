"""The limits of the agent's cache cover its real memory, whatever keys, filters and tokens clients send."""

import asyncio
import gc
import tracemalloc
import weakref

import pytest

from rostra.agent.cluster.caching import cache
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.caching.row_set import Rendering
from rostra.server.state.key_value.kv import GetKey, ListKeys, SetKey
from tests.support.store_servers import StoreServers
from tests.support.waiting import eventually

LIMIT = 300_000
LONG = "x" * 15_000


def view(text: str = "") -> Rendering:
    return Rendering(None, ("filter", text), lambda key, row: b"", b"".join)


async def short_key(results: Results, n: int) -> None:
    await (await results.fetch(GetKey(str(n)))).render(view())


async def long_key(results: Results, n: int) -> None:
    await results.fetch(GetKey(f"{n}{LONG}"))


async def long_token(results: Results, n: int) -> None:
    await results.fetch(GetKey("k"), token=f"{n}{LONG}")


async def filter_of_a_read(results: Results, n: int) -> None:
    await (await results.fetch(GetKey(str(n // 50)))).render(view(f"{n}{LONG}"))


async def filter_of_a_list(results: Results, n: int) -> None:
    await (await results.fetch(ListKeys("list/"))).render(view(str(n)))


async def watch_of_a_long_key(results: Results, n: int) -> None:
    await results.live(GetKey(f"{n}{LONG}")).ready(30)


async def filter_of_a_watch(results: Results, n: int) -> None:
    await results.live(GetKey(str(n // 50))).render(view(f"{n}{LONG}"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ask", "count"),
    [
        (short_key, 1000),
        (long_key, 100),
        (long_token, 100),
        (filter_of_a_read, 100),
        (filter_of_a_list, 40),
        (watch_of_a_long_key, 100),
        (filter_of_a_watch, 100),
    ],
)
async def test_distinct_requests_stay_within_the_limit(ask, count, monkeypatch):
    monkeypatch.setattr(cache, "LIVE_QUERY_BYTES_MAX", LIMIT // 2)  # the server in this process has copies
    servers = StoreServers()
    for n in range(500 if ask is filter_of_a_list else 0):
        servers.apply(SetKey(f"list/{n}", b""))
    results = Results(servers, bytes_max=LIMIT * 4 if ask is filter_of_a_list else LIMIT)
    results.watch_views.bytes_max = LIMIT
    await ask(results, count)
    tracemalloc.start()
    try:
        for n in range(count):
            await ask(results, n)
        await asyncio.sleep(0)  # cancelled watches end
        gc.collect()
        kept, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        await results.close()
    assert kept < 2 * LIMIT


async def test_evicted_watch_needs_no_garbage_collection(monkeypatch):
    monkeypatch.setattr(cache, "LIVES_MAX", 1)
    results = Results(StoreServers())
    gc.disable()
    try:
        first = weakref.ref(results.live(GetKey("first")))
        await first().ready(30)
        results.live(GetKey("second"))
        await eventually(lambda: first() is None)
    finally:
        gc.enable()
        await results.close()
