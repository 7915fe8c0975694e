"""`/v1/agent/monitor` streams the logs of the agent and of the server process on its host."""

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any, cast

import pytest

from rostra.agent.api.agent import monitor
from rostra.runtime.observability import log
from rostra.runtime.observability.log_lines import SUBSCRIBERS_MAX
from rostra.wire.caller import ANONYMOUS
from tests.support.api.server import Api, make_api
from tests.support.waiting import eventually


@pytest.fixture
async def api() -> AsyncIterator[Api]:
    api = await make_api(list(monitor.ROUTES))
    yield api
    await api.server.close(1.0)
    await api.agent.results.close()


async def follow(api: Api, query: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader, writer = await asyncio.open_connection(api.host, api.port)
    writer.write(f"GET /v1/agent/monitor?{query} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
    head = await reader.readuntil(b"\r\n\r\n")  # at once, and not with the first line
    assert head.startswith(b"HTTP/1.1 200 OK\r\n")
    return reader, writer


async def test_lines_are_streamed_at_the_requested_level(api: Api) -> None:
    reader, writer = await follow(api, "loglevel=debug")
    log.get("x").debug("a small thing", n=1)
    await reader.readline()  # the chunk's size
    assert (await reader.readline()).endswith(b"[DEBUG] x: a small thing: n=1\n")
    writer.close()

    def is_left() -> bool:
        log.get("x").info("one more line")  # it finds out that nobody reads any more
        return not log._subscribers

    await eventually(is_left)


async def test_logjson_gives_one_object_per_line(api: Api) -> None:
    reader, writer = await follow(api, "logjson")
    log.get("x").debug("not shown")
    log.get("x").info("shown")
    await reader.readline()
    assert json.loads(await reader.readline())["@message"] == "shown"
    writer.close()


async def test_an_unknown_level_is_400(api: Api) -> None:
    reply = await api.get("/v1/agent/monitor?loglevel=loud")
    assert reply.status == 400
    assert reply.text == "Bad request: Unknown log level: loud"


async def test_concurrent_monitors_are_limited(api: Api) -> None:
    writers = [(await follow(api, ""))[1] for _ in range(SUBSCRIBERS_MAX)]
    reply = await api.get("/v1/agent/monitor")
    assert reply.status == 409
    assert "the log already has" in reply.text
    for writer in writers:
        writer.close()


async def test_local_server_process_log_is_included() -> None:
    api = await make_api()
    api.servers.replies["server.log"] = b"a line of the server process\n"
    agent = replace(api.agent, server_process=cast(Any, object()))
    lines = monitor._lines(agent, "info", False, ANONYMOUS)
    assert await anext(lines) == b""
    assert b"a line of the server process\n" in await anext(lines)
    await lines.aclose()
    await api.server.close(1.0)
    await api.agent.results.close()


async def test_split_line_from_the_server_process_is_reassembled(monkeypatch: pytest.MonkeyPatch) -> None:
    api = await make_api()
    more = asyncio.Event()

    async def download(*args: Any, **options: Any) -> AsyncIterator[bytes]:
        yield b"a line of"
        await more.wait()
        yield b" the server process\n"

    monkeypatch.setattr(api.servers, "download", download)
    lines = monitor._lines(replace(api.agent, server_process=cast(Any, object())), "info", False, ANONYMOUS)
    await anext(lines)
    await asyncio.sleep(0)
    log.get("x").info("a line of the agent")
    assert (await anext(lines)).endswith(b"a line of the agent\n")
    more.set()
    assert b"a line of the server process\n" in await anext(lines)
    await lines.aclose()
    await api.server.close(1.0)
    await api.agent.results.close()
