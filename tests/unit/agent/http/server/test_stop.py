"""A stopping server waits for the writes that are under way, and for nothing else."""

import asyncio
from contextlib import closing

import pytest

from tests.support.api.server import Api
from tests.support.waiting import eventually

WRITE = b"PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\n12"
FOREVER_S = 3600.0


async def connect(api: Api) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    before = len(api.server.connections.all)
    streams = await asyncio.open_connection(api.host, api.port)
    await eventually(lambda: len(api.server.connections.all) > before, what="the connection is accepted")
    return streams


def hold_writes(api: Api, monkeypatch: pytest.MonkeyPatch) -> tuple[asyncio.Event, asyncio.Event]:
    """Return an event that tells of a waiting write, and one that releases it."""
    has_begun = asyncio.Event()
    release = asyncio.Event()
    write = api.servers.write

    async def held(*args, **options):
        has_begun.set()
        await release.wait()
        return await write(*args, **options)

    monkeypatch.setattr(api.servers, "write", held)
    return has_begun, release


@pytest.mark.parametrize("is_on_fast_path", [False, True])
async def test_write_under_way_gets_its_response(api, monkeypatch, is_on_fast_path):
    reader, writer = await connect(api)
    with closing(writer):
        if is_on_fast_path:
            writer.write(WRITE)
            await reader.readuntil(b"true")
        has_begun, release = hold_writes(api, monkeypatch)
        writer.write(WRITE)
        await has_begun.wait()

        finishing = asyncio.create_task(api.server.finish_writes(FOREVER_S, grace_s=0.0))
        done, _ = await asyncio.wait([finishing], timeout=0.1)
        assert not done
        release.set()
        await finishing

        assert (await reader.read()).endswith(b"true")


@pytest.mark.parametrize("sent_bytes", [0, 20, len(WRITE) - 1])
async def test_write_that_is_still_arriving_gets_its_response(api, sent_bytes):
    reader, writer = await connect(api)
    with closing(writer):
        writer.write(WRITE[:sent_bytes])
        finishing = asyncio.create_task(api.server.finish_writes(FOREVER_S, grace_s=FOREVER_S))
        done, _ = await asyncio.wait([finishing], timeout=0.1)
        assert not done
        writer.write(WRITE[sent_bytes:])
        await finishing

        assert (await reader.read()).endswith(b"true")


async def test_blocking_query_and_idle_connection_delay_nothing(api):
    idle_reader, idle = await connect(api)
    reader, waiting = await connect(api)
    with closing(idle), closing(waiting):
        idle.write(WRITE)
        await idle_reader.readuntil(b"true")
        index = (await api.get("/v1/kv/a")).index
        waiting.write(b"GET /v1/kv/a?index=%d HTTP/1.1\r\nHost: a\r\n\r\n" % index)

        await api.server.finish_writes(FOREVER_S, grace_s=FOREVER_S)

        assert await idle_reader.read() == b""
        assert not reader.at_eof()  # a lock holder's retries would be used up before the agent is back
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(api.host, api.port)


async def test_wait_for_a_write_has_a_limit(api, monkeypatch):
    has_begun, _ = hold_writes(api, monkeypatch)
    reader, writer = await connect(api)
    with closing(writer):
        writer.write(WRITE)
        await has_begun.wait()

        await api.server.finish_writes(0.05, grace_s=0.0)
        await api.server.close(0.01)

        assert await reader.read() == b""
