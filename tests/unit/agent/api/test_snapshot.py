"""`/v1/snapshot`: saving archives what the servers send, and an incomplete archive never reaches them."""

import asyncio
import io
import os
import tempfile
from collections.abc import AsyncIterator
from typing import Any

import pytest

from rostra.agent.api.snapshot import _archived
from rostra.server.state.key_value.kv import SetKey
from rostra.wire.archive import Archive
from rostra.wire.errors import NoLeader
from rostra.wire.feature_level import LEVEL
from rostra.wire.rpc import Lost
from rostra.wire.transport.frames import pack
from tests.support.api.server import Api
from tests.support.snapshots import snapshot_of
from tests.support.waiting import eventually

STATE = b"the state " * 100_000
ABOUT = {
    "at_index": 7,
    "term": 2,
    "size": len(STATE),
    "level": LEVEL,
    "version": "1.2.3",
    "datacenter": "dc1",
    "cluster_id": "cluster",
    "known_leader": True,
    "contact_ms": 12,
}


async def test_snapshot_is_an_archive_of_the_servers_state(api: Api) -> None:
    api.servers.replies["snapshot.save"] = (pack(ABOUT), STATE[:70_000], STATE[70_000:])
    for path, mode in (
        ("/v1/snapshot", "default"),
        ("/v1/snapshot?stale", "stale"),
        ("/v1/snapshot?dc=dc1", "default"),
    ):
        reply = await api.get(path, **{"Accept-Encoding": "gzip"})
        assert reply.status == 200
        assert reply.headers["Content-Type"] == "application/x-gzip"
        assert reply.headers["Content-Encoding"] is None  # Consul packs it twice
        assert [reply.headers[f"X-Consul-{name}"] for name in ("Index", "KnownLeader", "LastContact")] == [
            "7",
            "true",
            "12",
        ]
        found = Archive(io.BytesIO(reply.body))
        assert found.origin.id.rpartition("-")[0] == "2-7"
        assert b"".join(found.state()) == STATE
        assert api.servers.asked[-1] == ("snapshot.save", {"mode": mode})


async def test_wrong_datacenter_and_lost_server_are_reported_before_streaming(api: Api) -> None:
    api.servers.replies["snapshot.save"] = NoLeader()
    reply = await api.get("/v1/snapshot")
    assert reply.status == 500
    assert reply.text == "No cluster leader"
    for method in ("GET", "PUT"):
        reply = await api.call(method, "/v1/snapshot?dc=dc9")
        assert reply.status == 500
        assert reply.text == "No path to datacenter"


async def test_interrupted_archive_is_visibly_truncated(api: Api) -> None:
    api.servers.replies["snapshot.save"] = (pack(ABOUT), STATE[:70_000])
    got = await api.raw(b"GET /v1/snapshot HTTP/1.1\r\nHost: a\r\n\r\n")
    assert not got.endswith(b"0\r\n\r\n")


async def test_log_blames_the_connection_for_a_cancelled_download(api: Api, capsys: Any) -> None:
    async def download(*_: object, **__: object) -> AsyncIterator[bytes]:
        yield pack(ABOUT)
        raise Lost("the agent left s1")

    api.servers.download = download
    await api.raw(b"GET /v1/snapshot HTTP/1.1\r\nHost: a\r\n\r\n")
    logged = capsys.readouterr().err
    assert "the agent left s1" in logged
    assert "No cluster leader" not in logged


async def test_a_restore_gives_the_servers_the_state_and_what_to_keep(api: Api) -> None:
    api.servers.replies["snapshot.restore"] = {"index": 99, "sites": ()}
    api.servers.apply(SetKey("a", b"1"))
    data = snapshot_of(api.servers.store, cluster_id="another")
    reply = await api.put("/v1/snapshot?keep=ca,acl", data)
    assert reply.status == 200
    assert reply.body == b""
    assert reply.headers["X-Consul-Index"] == "99"
    _, args = api.servers.asked[-1]
    assert args.pop("body") == b"".join(Archive(io.BytesIO(data)).state())
    assert args == {"level": LEVEL, "cluster_id": "another", "keep": ("ca", "acl"), "force": False}


@pytest.mark.parametrize(
    ("path", "body", "status", "why"),
    [
        ("", b"", 400, "not a snapshot, or it is damaged"),
        ("", b"hello", 400, "not a snapshot, or it is damaged"),
        ("", os.urandom(3_000_000), 400, "not a snapshot, or it is damaged"),
        ("?keep=all", b"", 400, "keep takes acl, ca, operator, and not 'all'"),
        ("?stale", b"", 500, "stale not allowed for restore"),
    ],
)
async def test_invalid_snapshot_never_reaches_a_server(api: Api, path: str, body: bytes, status: int, why: str) -> None:
    reply = await api.put(f"/v1/snapshot{path}", body)
    assert reply.status == status
    assert why in reply.text
    assert api.servers.asked == []


@pytest.mark.parametrize("query", ["", "?stale"])  # the second one is refused before its body is read
async def test_truncated_body_restores_nothing_and_is_not_an_internal_error(
    api: Api, query: str, caplog: pytest.LogCaptureFixture
) -> None:
    head = f"PUT /v1/snapshot{query} HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n".encode()
    reader, writer = await asyncio.open_connection(api.host, api.port)
    writer.write(head + b"hello")
    if query:
        assert (await reader.readline()).startswith(b"HTTP/1.1 500")
    writer.write_eof()
    await reader.read()
    writer.close()
    assert api.servers.asked == []
    assert caplog.text == ""


async def test_full_disk_is_reported(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(**_: Any) -> Any:
        return open("/dev/full", "w+b", buffering=0)

    monkeypatch.setattr(tempfile, "TemporaryFile", full)
    reply = await api.put("/v1/snapshot", snapshot_of(api.servers.store))
    assert reply.status == 500
    assert reply.text == "this agent's disk has no room for the snapshot: nothing was restored"


async def test_one_snapshot_is_restored_at_a_time(api: Api) -> None:
    data = snapshot_of(api.servers.store)
    async with api.agent.restoring:
        reply = await api.put("/v1/snapshot", data)
    assert reply.status == 409
    assert "wait until that finishes" in reply.text


async def test_client_that_stops_reading_releases_the_server(api: Api) -> None:
    closed = asyncio.Event()

    async def state() -> Any:
        try:
            while True:
                yield b"x" * 1_000_000
        finally:
            closed.set()

    class Writer:
        def begin(self) -> bytes:
            return b"a"

        def add(self, data: bytes) -> bytes:
            return data

    pieces = _archived(state(), Writer())  # type: ignore[arg-type]
    assert await anext(pieces) == b"a"
    assert len(await anext(pieces)) == 1_000_000
    await pieces.aclose()
    await eventually(closed.is_set)
