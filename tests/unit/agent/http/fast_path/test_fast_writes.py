"""The write fast path: a PUT with known headers is not parsed again, and has the same effect as on the normal path."""

import asyncio
import json
from typing import Any

import pytest

from rostra.agent.config import Config
from rostra.wire.errors import BadRequest, Timeout
from tests.support.api.reads import Client, without_date
from tests.support.api.server import Api, make_api
from tests.support.waiting import eventually


def put(path: str, value: bytes, *lines: str) -> bytes:
    head = [f"PUT /v1/kv/{path} HTTP/1.1", "Host: x", *lines, f"Content-Length: {len(value)}", "", ""]
    return "\r\n".join(head).encode() + value


def value_of(api: Api, key: str) -> bytes | None:
    row = api.servers.store.tables.kv.rows.get(key)
    return None if row is None else row.value


@pytest.fixture
async def client(api: Api) -> Any:
    client = await Client.connect(api)
    yield client
    client.writer.close()


async def test_second_write_with_the_same_headers_takes_the_fast_path(api, client):
    first = await client.ask(put("a", b"11"))
    second = await client.ask(put("folder/b.c/", b"\r\n"))
    assert len(api.servers.begun) == 1
    assert first[1] == second[1] == b"true"
    assert without_date(first[0]) == without_date(second[0])
    assert value_of(api, "a") == b"11"
    assert value_of(api, "folder/b.c/") == b"\r\n"


@pytest.mark.parametrize(
    ("path", "key"),
    [
        ("a%2Fb", "a/b"),
        ("a%20b", "a b"),
        ("a?flags=7", "a"),
        ("a?cas=0", "a"),
        ("x/./a", None),
        ("x//a", None),
        ("", None),
        ("/a", None),
    ],
)
async def test_path_that_needs_parsing_skips_the_fast_path(api, client, path, key):
    await client.ask(put("known", b"1"))
    head, _ = await client.ask(put(path, b"2"))
    assert api.servers.begun == []
    assert head.startswith(b"HTTP/1.1 200") is (key is not None)
    assert key is None or value_of(api, key) == b"2"


@pytest.mark.parametrize(
    "lines",
    [
        ("Connection: close",),
        ("Expect: 100-continue",),
        ("X-Consul-Token: other",),
        ("Transfer-Encoding: chunked",),
        ("Content-Length: 1",),
        ("traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",),
    ],
)
async def test_different_headers_skip_the_fast_path(api, client, lines):
    await client.ask(put("a", b"1"))
    client.writer.write(put("a", b"2", *lines))
    await eventually(lambda: client.reader._buffer)  # an answer, whichever it is
    assert api.servers.begun == []


async def test_request_specific_response_is_not_reused(api, client):
    first, _ = await client.ask(put("a?nobody=reads-this", b"1"))
    second, _ = await client.ask(put("a", b"2"))
    assert b"X-Rostra-Warning" in first
    assert b"X-Rostra-Warning" not in second


async def test_a_write_with_a_token_is_made_with_that_token(api, client):
    for token in ("one", "two", "one", "two"):
        assert (await client.ask(put(token, b"1", f"X-Consul-Token: {token}")))[1] == b"true"
    assert [caller.token for caller in api.servers.begun] == ["one", "two"]


async def test_delayed_or_pipelined_body_is_framed_correctly(api, client):
    await client.ask(put("a", b"12345"))
    request = put("a", b"67890")
    client.writer.write(request[:-3])
    await client.writer.drain()
    await eventually(lambda: any(each._parser._body_left == 3 for each in api.server.connections.all))
    client.writer.write(request[-3:] + put("b", b"abcde") + put("c", b"fghij"))
    assert [(await client.answer())[1] for _ in range(3)] == [b"true"] * 3
    assert value_of(api, "a") == b"67890"
    assert value_of(api, "b") == b"abcde"
    assert value_of(api, "c") == b"fghij"


async def test_request_after_a_fast_write_sees_it_and_is_served_after_it(api, client):
    await client.ask(put("a", b"1"))
    client.writer.write(put("a", b"2"))
    await eventually(lambda: api.servers.begun)
    client.writer.write(b"GET /v1/kv/a HTTP/1.1\r\nHost: x\r\n\r\n")
    assert (await client.answer())[1] == b"true"
    assert json.loads((await client.answer())[1])[0]["Value"] == "Mg=="


@pytest.mark.parametrize(
    ("error", "text", "outcome"),
    [(BadRequest("no"), b"no", b"refused"), (Timeout("may be done"), b"may be done", b"unknown")],
)
async def test_failed_fast_write_gets_the_normal_error(api, client, error, text, outcome):
    await client.ask(put("a", b"1"))
    api.servers.write_errors = [error]
    hot = await client.ask(put("a", b"2"))
    api.servers.write_errors = [error]
    plain = await client.ask(put("a?flags=0", b"2"))
    assert len(api.servers.begun) == 1
    assert hot[1] == plain[1] == text
    assert without_date(hot[0]) == without_date(plain[0])
    assert b"X-Rostra-Outcome: " + outcome in hot[0]
    assert value_of(api, "a") == b"1"


async def test_write_without_a_server_takes_the_normal_path(api, client):
    await client.ask(put("a", b"1"))
    api.servers.disconnect()
    assert (await client.ask(put("a", b"2")))[0].startswith(b"HTTP/1.1 500")
    assert api.servers.begun == []


async def test_a_client_that_closes_its_sending_side_still_gets_the_answer(api, client):
    await client.ask(put("a", b"1"))
    client.writer.write(put("a", b"2"))
    client.writer.write_eof()
    assert (await client.answer())[1] == b"true"
    assert await client.reader.read() == b""


async def test_each_write_is_checked_if_writes_are_restricted():
    api = await make_api(config=Config(allow_write_http_from=("127.0.0.0/8",)))
    client = await Client.connect(api)
    for _ in range(3):
        assert (await client.ask(put("a", b"1")))[1] == b"true"
    assert api.servers.begun == []
    client.writer.close()
    await api.server.close()


async def test_write_is_checked_again_after_a_reload_or_agent_token_change(api, client):
    for n in range(1, 4):
        await client.ask(put("a", b"1"))
        head, _ = await client.ask(put("a", b"2"))
        assert len(api.servers.begun) == n
        assert (b"X-Of-The-House: 1" in head) == (n == 2)
        if n == 1:
            api.server.follow(Config(http_response_headers={"X-Of-The-House": "1"}))
        else:
            api.server.follow(Config())
            await api.agent.tokens.give("default", f"token-{n}")
    assert api.servers.begun[-1].token == "token-2"


async def test_stopping_agent_finishes_fast_writes_first(api, client):
    await client.ask(put("a", b"1"))
    client.writer.write(put("a", b"2"))
    await eventually(lambda: api.servers.begun)
    closing = asyncio.ensure_future(api.server.close())
    assert (await client.answer())[1] == b"true"
    await closing
