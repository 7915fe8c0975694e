"""The output of a check, which also goes to the log and the history, shows no secret of the check's target."""

import asyncio
import io

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rostra.agent.checks.url import masked
from rostra.runtime.observability import log
from tests.support.agent.local_state import agent
from tests.support.ports import kept_port
from tests.support.waiting import eventually


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("http://h/health?key=SECRET&full=1", "http://h/health?key=***&full=***"),
        ("http://h?SECRET", "http://h?***"),
        ("http://h/?a=&to=bob@SECRET", "http://h/?a=&to=***"),
        ("http://h/#token=SECRET", "http://h/#***"),
        ("http://SECRET@h/", "http://***@h/"),
        ("bob:SECRET@h:80/health", "bob:***@h:80/health"),
        ("/login?next=http://h/&key=SECRET", "/login?next=***&key=***"),
        ("https://[::1]:8443/a=b/@me", "https://[::1]:8443/a=b/@me"),
        ("h:80/package.Service", "h:80/package.Service"),
    ],
)
def test_only_credentials_and_query_values_are_masked(url: str, shown: str) -> None:
    assert masked(url) == shown


def secrets(characters: str) -> st.SearchStrategy[str]:
    return st.text(characters, max_size=3).map(lambda reserved: f"QQ{reserved}QQ")


@given(st.sampled_from(("http://", "ftp://", "")), secrets("/?#=%; ") | secrets("@:"), secrets("/?#@:=%; "))
def test_secret_with_reserved_characters_is_masked(scheme: str, password: str, value: str) -> None:
    assert "QQ" not in masked(f"{scheme}bob:{password}@h:80/health")
    assert "QQ" not in masked(f"{scheme}h:80/health?key={value}")


@pytest.mark.parametrize(
    "response",
    [
        b"HTTP/1.1 200 OK\r\n\r\n",
        b"HTTP/1.1 404 Not Found\r\n\r\nno route for /health?key=SECRET",
        b"HTTP/1.1 302 Found\r\nLocation: /again?key=SECRET\r\n\r\n",
        b"HTTP/1.1 302 Found\r\nLocation: http://[?key=SECRET\r\n\r\n",
        b"",
    ],
)
async def test_query_is_sent_but_not_shown(response: bytes) -> None:
    requests = []

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(response)
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server, agent() as local:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/health?key=SECRET"
        await local.register_check({"Name": "c", "HTTP": url, "Interval": "1h"})
        await eventually(lambda: local.checks["c"].row.output)
        output = local.checks["c"].row.output

    assert requests[0].startswith(b"GET /health?key=SECRET ")
    assert "key=***" in output
    assert "SECRET" not in output


@pytest.mark.parametrize("kind", ["HTTP", "TCP", "UDP", "GRPC", "H2PING"])
@pytest.mark.parametrize("target", ["http://bob:SECRET@{}/?key=SECRET", "bob:SECRET@{}", "{}/health?key=SECRET"])
async def test_no_check_type_shows_the_secrets_of_its_target(kind: str, target: str) -> None:
    lines = io.StringIO()
    check = {"Name": "c", kind: target.format(f"127.0.0.1:{kept_port()}"), "Interval": "1h", "Status": "passing"}
    log.configure("info", stream=lines)
    try:
        async with agent() as local:
            await local.register_check(check)
            await eventually(lambda: local.checks["c"].row.status == "critical")
            assert "SECRET" not in local.checks["c"].row.output
    finally:
        log.configure("info")
    assert "check changed" in lines.getvalue()
    assert "SECRET" not in lines.getvalue()
