"""The DNS server while its token is replaced: real watches on a real Store, whose first results the test releases."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import dnslib
import pytest

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.views.dns_source import CatalogSource
from rostra.dns import serve
from rostra.dns.answer import DnsConfig
from rostra.dns.serve import DnsServer
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.discovery.prepared_query import SetQuery
from rostra.wire.errors import Denied
from tests.support.agent.dns_server import question
from tests.support.store_servers import StoreServers


class SlowServers(StoreServers):
    """A watch begins only while its token's gate is open, and is refused if the token is then deleted."""

    def __init__(self) -> None:
        super().__init__()
        self.gates = {"old": asyncio.Event(), "new": asyncio.Event()}
        self.deleted: set[str] = set()

    async def watch(self, query: Any, *, token: str = "") -> AsyncIterator[Any]:
        await self.gates[token].wait()
        if token in self.deleted:
            raise Denied("ACL not found")
        async for delta in super().watch(query, token=token):
            yield delta


class Host:
    def __init__(self) -> None:
        self.servers = SlowServers()
        self.servers.apply(Register(node="n1", address="10.0.0.1", service={"id": "web", "name": "web", "port": 80}))
        self.servers.apply(SetQuery("11111111-2222-3333-4444-555555555555", {"name": "near", "service": "web"}))
        self.results = Results(self.servers)
        self.source = CatalogSource(self.results, token="old")
        self.dns = DnsServer(DnsConfig(), self.source, port=0)

    def replace_token(self) -> None:
        self.dns.use_source(CatalogSource(self.results, token="new"))
        self.source.close()

    def ask(self, name: str, qtype: str = "A") -> asyncio.Future[tuple[str, int]]:
        """Send a query now. The future gets the rcode and the number of records."""
        result = asyncio.get_running_loop().create_future()

        def receive(packet: bytes) -> None:
            reply = dnslib.DNSRecord.parse(packet)
            result.set_result((dnslib.RCODE[reply.header.rcode], len(reply.rr)))

        self.dns.answer(question(name, qtype), receive, tcp=False)
        return result


@pytest.fixture
async def host() -> AsyncIterator[Host]:
    host = Host()
    host.servers.gates["old"].set()
    assert await host.source.ready(30)
    await host.dns.start()
    yield host
    await host.dns.stop()
    await host.results.close()


@pytest.mark.parametrize(
    ("name", "qtype"),
    [
        ("web.service.consul", "A"),
        ("web.virtual.consul", "A"),
        ("near.query.consul", "A"),
        ("n1.node.consul", "A"),
        ("1.0.0.10.in-addr.arpa", "PTR"),
    ],
)
async def test_query_waits_for_the_data_of_the_new_token(host: Host, name: str, qtype: str) -> None:
    assert await host.ask(name, qtype) == ("NOERROR", 1)

    host.replace_token()
    result = host.ask(name, qtype)
    assert not result.done()
    host.servers.gates["new"].set()

    assert await result == ("NOERROR", 1)


@pytest.mark.parametrize("is_deleted", [False, True], ids=["silent", "deleted"])
async def test_query_that_waits_for_the_old_token_is_answered_with_the_new_one(host: Host, is_deleted: bool) -> None:
    host.servers.gates["old"].clear()
    result = host.ask("web.service.consul")

    host.replace_token()
    host.servers.gates["new"].set()
    if is_deleted:
        host.servers.deleted.add("old")
        host.servers.gates["old"].set()

    assert await result == ("NOERROR", 1)


async def test_refused_new_token_gets_no_data_of_the_old_one(host: Host, capsys: pytest.CaptureFixture[str]) -> None:
    assert await host.ask("web.service.consul") == ("NOERROR", 1)
    host.servers.deleted.add("new")
    host.servers.gates["new"].set()

    host.replace_token()

    assert await host.ask("web.service.consul") == ("SERVFAIL", 0)
    assert serve.TOKEN_REFUSED in capsys.readouterr().err


async def test_query_fails_if_no_server_answers_for_the_new_token(
    host: Host, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(serve, "READY_TIMEOUT_S", 0.01)

    host.replace_token()

    for _ in range(3):
        assert await host.ask("web.service.consul") == ("SERVFAIL", 0)
    [line] = capsys.readouterr().err.splitlines()
    assert serve.NO_CATALOG in line
    assert "name=web.service.consul" in line
