"""Envoy's admin API and a telemetry collector send their responses to the agent in tiny pieces."""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from aiohttp.client_proto import ResponseHandler

from rostra.agent.proxies.envoy.admin import ADMIN_SOCKET, ask_admin, short_path
from rostra.agent.telemetry.outbox import Collector
from rostra.runtime.network.targets import ANYWHERE
from tests.support.shares import before

pytestmark = pytest.mark.slow


def answering(answer: bytes) -> Any:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(answer)
            await reader.read()
        writer.close()

    return serve


async def test_envoy_admin_chunks_are_parsed_off_the_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n" + b"1\r\nx\r\n" * 1000 + b"0\r\n\r\n"
    monkeypatch.setattr("rostra.agent.proxies.envoy.admin.ANSWER_S", 120.0)
    loops = set()
    before(monkeypatch, ResponseHandler, "data_received", lambda data: loops.add(asyncio.get_running_loop()))
    with short_path(tmp_path / ADMIN_SOCKET) as path:
        async with await asyncio.start_unix_server(answering(answer), path):
            assert await ask_admin(tmp_path, "stats") == b"x" * 1000
    assert loops
    assert asyncio.get_running_loop() not in loops


async def test_a_collectors_answer_is_parsed_in_small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    answer = b"HTTP/1.1 103 E\r\n\r\n" * 3000 + b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
    monkeypatch.setattr("rostra.agent.telemetry.outbox.ANSWER_S", 120.0)
    sizes = list[int]()
    before(monkeypatch, ResponseHandler, "data_received", lambda data: sizes.append(len(data)))
    server = await asyncio.start_server(answering(answer), "127.0.0.1", 0)
    async with server:
        collector = Collector(lambda: ANYWHERE, "")
        try:
            await collector.post(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/v1/logs", b"{}")
        finally:
            await collector.close()
    assert max(sizes) <= 8192
