"""A caller without rights asks for everything, by HTTP, DNS and the CLI: not one byte of what is stored reaches it."""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import dnslib
import pytest

from rostra.acl.authorizer import EVERYTHING
from rostra.agent.api.agent.dns import in_lines
from rostra.agent.api.routes import all_routes
from rostra.agent.cluster.access.authorizers import Known
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.http.admission.permissions import anybody, at_servers, local_list, once_read, row_by_row
from rostra.agent.http.server.app import HttpServer
from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.snapshots.leaf import Leaves
from rostra.agent.proxies.snapshots.proxy_configs import ProxyConfigs
from rostra.agent.registration.local import LocalAgent
from rostra.agent.views.dns_source import CatalogSource
from rostra.cli import main as cli
from rostra.dns.answer import DnsConfig
from rostra.dns.message import encode_host
from rostra.dns.serve import DnsServer
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.discovery.event import FireEvent
from rostra.server.state.discovery.prepared_query import SetQuery
from rostra.server.state.key_value.kv import SetKey
from rostra.server.state.key_value.session import CreateSession
from rostra.server.state.mesh.config_entry import ChangeEntries
from rostra.server.state.mesh.intention import SetIntention
from rostra.wire.caller import Caller
from rostra.wire.feature_level import LEVEL
from tests.support.api.server import Api
from tests.support.authorizers import Nothing
from tests.support.cluster.command_output import command_output
from tests.support.partial_agent import partial_agent
from tests.support.servers import Cluster, Server
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

#: In every name, value and text that is stored. It is so long that no certificate has it by chance.
MARK = "zq9xw7k"
#: The prefix of the addresses that are stored.
ADDRESSES = "192.0.2."
SESSION = "5f0b9a1e-0000-4000-8000-00000000009f"
#: What stands for each placeholder of a path.
PARAMETERS = {
    "index": "8",  # a digit that is neither in MARK nor in ADDRESSES
    "key": f"{MARK}/key",
    "service": f"{MARK}-web",
    "node": f"{MARK}-node",
    "id": f"{MARK}-web",
    "name": f"{MARK}-web",
    "session": SESSION,
    "intention": "x",
    "policy": "x",
    "query": f"{MARK}-query",
    "gateway": f"{MARK}-web",
    "kind": "service-defaults",
    "entry": "service-defaults",
    "state": "any",
    "step": "cut-over",
    "address": "127.0.0.1:1",
    "accessor": SESSION,
}
QUERIES = ("", "recurse", "keys", f"by=destination&name={MARK}-db", f"source={MARK}-web&destination={MARK}-db", "stale")
#: Names of all forms, with a type that the owner gets an answer for.
DNS_QUESTIONS = (
    (f"{MARK}-web.service.consul", "SRV"),
    (f"{MARK}-tag.{MARK}-web.service.consul", "A"),
    (f"_{MARK}-web._{MARK}-tag.service.consul", "SRV"),
    (f"{MARK}-web.connect.consul", "A"),
    (f"{MARK}-query.query.consul", "A"),
    (f"{MARK}-node.node.consul", "ANY"),
    (f"{MARK}-node.node.consul", "TXT"),
    ("1.2.0.192.in-addr.arpa", "PTR"),
    ("2.2.0.192.in-addr.arpa", "PTR"),
)
#: What commands of the CLI are given that need to be given something.
ARGUMENTS = {
    "config delete": ["-kind=service-defaults", f"-name={MARK}-web"],
    "config list": ["-kind=service-defaults"],
    "config read": ["-kind=service-defaults", f"-name={MARK}-web"],
    "dns explain": [f"{MARK}-web.service.consul"],
    "event": ["-name=x"],
    "explain dns": [f"{MARK}-web.service.consul"],
    "explain service": [f"{MARK}-web"],
    "force-leave": [f"{MARK}-node"],
    "intention check": [f"{MARK}-web", f"{MARK}-db"],
    "intention create": [f"{MARK}-web", "other"],
    "intention delete": [f"{MARK}-web", f"{MARK}-db"],
    "intention explain": [f"{MARK}-web", f"{MARK}-db"],
    "intention get": [f"{MARK}-web", f"{MARK}-db"],
    "intention match": [f"{MARK}-db"],
    "join": ["127.0.0.1:1"],
    "keyring": ["-list"],
    "kv delete": ["-recurse", MARK],
    "kv export": [""],
    "kv get": ["-recurse", ""],
    "kv history": ["-recurse", ""],
    "kv import": ["[]"],
    "kv put": [f"{MARK}/key", "x"],
    "maint": ["-enable"],
    "operator autopilot set-config": ["-cleanup-dead-servers=false"],
    "operator guard set-config": ["-percent=10"],
    "operator raft add-peer": [f"{MARK}-node"],
    "operator raft remove-peer": [f"{MARK}-node"],
    "query delete": [f"{MARK}-query"],
    "query execute": [f"{MARK}-query"],
    "query explain": [f"{MARK}-query"],
    "query set": [f'{{"Name": "{MARK}-query"}}'],
    "rtt": [f"{MARK}-node", "s1"],
    "services deregister": [f"-id={MARK}-web"],
    "services register": ["-name=x"],
    "session destroy": [SESSION],
    "session info": [SESSION],
    "session node": [f"{MARK}-node"],
    "session renew": [SESSION],
}


def refuse(caller: Caller) -> Any:
    return EVERYTHING if caller.token == "owner" else Nothing()


async def know_nothing(caller: Caller) -> Known:
    return Known(refuse(caller), "anonymous token")


def path_of(template: str) -> str:
    for name, value in PARAMETERS.items():
        template = template.replace("{" + name + "}", value)
    assert "{" not in template, template
    return template


class Refusing(NamedTuple):
    """A server and an agent that do nothing for anybody but the owner."""

    server: Server
    results: Results
    local: LocalAgent
    api: Api

    def stored(self) -> list[Any]:
        tables = self.server.node.store.tables
        theirs = [row for row in tables.services.rows.values() if row.name != "consul"]
        kept = [
            dict(table.rows)
            for table in (
                tables.kv,
                tables.intentions,
                tables.entries,
                tables.sessions,
                tables.autopilot,
                tables.guard,
                tables.events,
                tables.prepared_queries,
            )
        ]
        return [*kept, theirs, list(self.local.services), list(self.local.checks)]


@asynccontextmanager
async def refusing(tmp_path: Path) -> AsyncIterator[Refusing]:
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        await eventually(lambda: server.node.level.in_force == LEVEL)
        session = cluster.session(server)
        service = {"id": f"{MARK}-web", "name": f"{MARK}-web", "address": f"{ADDRESSES}1", "tags": (f"{MARK}-tag",)}
        check = {"id": f"{MARK}-check", "name": f"{MARK}-check", "status": "passing", "output": MARK}
        for command in (
            SetKey(f"{MARK}/key", MARK.encode()),
            Register(
                f"{MARK}-node",
                f"{ADDRESSES}2",
                node_meta={MARK: MARK},
                service={**service, "native": True},
                checks=(check,),
            ),
            SetIntention(f"{MARK}-web", f"{MARK}-db", "deny", description=MARK),
            ChangeEntries(
                (
                    {"Kind": "service-defaults", "Name": f"{MARK}-web", "Meta": {MARK: MARK}},
                    {"Kind": "service-resolver", "Name": f"{MARK}-web", "Redirect": {"Service": f"{MARK}-other"}},
                )
            ),
            CreateSession(SESSION, f"{MARK}-node", name=f"{MARK}-session", node_checks=()),
            FireEvent(SESSION, f"{MARK}-event", MARK.encode()),
            SetQuery(SESSION, {"name": f"{MARK}-query", "service": f"{MARK}-web", "token": MARK}),
        ):
            await session.write(command, caller=Caller("owner"))
        results = Results(session)
        local = LocalAgent(node=f"{MARK}-node", random=lambda: 0.0, port_is_busy=lambda address, port: False)
        leaves = Leaves(session, results, datacenter="dc1")
        proxies = ProxyConfigs(local, leaves, results, datacenter="dc1", bind_address="127.0.0.1")
        await local.start()
        await local.register_service({"Name": f"{MARK}-web", "Tags": [MARK], "Check": {"TTL": "10m", "Notes": MARK}})
        agent = partial_agent(
            session,
            results,
            node_name=f"{MARK}-node",
            local=local,
            leaves=leaves,
            proxies=proxies,
            envoys=Envoys(local, proxies),
            authorize=know_nothing,
        )
        http = HttpServer(agent, routes=all_routes())
        api = Api(*await http.listen_tcp("127.0.0.1", 0), servers=session, agent=agent, server=http)  # type: ignore[arg-type]
        server.node._authorize = refuse
        try:
            yield Refusing(server, results, local, api)
        finally:
            await http.close(1.0)
            await local.stop()
            await leaves.stop()
            await results.close()


async def test_no_route_leaks_data_to_denied_caller(tmp_path: Path) -> None:
    async with refusing(tmp_path) as world:
        api = world.api
        before = world.stored()
        for route in all_routes():
            for query in QUERIES if route.method == "GET" else QUERIES[:1]:
                target = path_of(route.path) + f"?{query}"
                body = json.dumps({"Name": "x", "Node": f"{MARK}-node", "Address": "x"}).encode()
                reply = await api.call(route.method, target, None if route.method == "GET" else body)
                said = reply.body
                for value in {*PARAMETERS.values(), *re.findall(rf"{MARK}[\w-]*", target)}:
                    if value in target:  # what was asked for may be repeated, and nothing else
                        said = said.replace(value.encode(), b"")
                if reply.status == 403:  # an agent says who it is
                    said = said.replace(f"{MARK}-node".encode(), b"")
                assert MARK.encode() not in said, (route.method, target, reply.body)
                assert ADDRESSES.encode() not in said
                assert reply.status in (200, 400, 401, 403, 404, 410, 500), (route.method, target, reply)
        for what, definition in (("service", {"Name": "x"}), ("check", {"Name": "x", "TTL": "1m"})):
            assert (await api.put(f"/v1/agent/{what}/register", definition)).status == 403
        assert world.stored() == before
        owns = await api.get(f"/v1/kv/{MARK}/key?raw&token=owner")
        assert owns.body == MARK.encode()
        again = await api.get(f"/v1/kv/{MARK}/key?raw")  # what the owner read is not stored for it
        assert again.status == 403
        assert MARK not in again.text.replace(f"{MARK}/key", "")
        blocked = await api.get(f"/v1/health/service/{MARK}-web?index=1&wait=10ms")
        assert blocked.body == b"[]"


@pytest.mark.smoke
async def test_no_dns_query_leaks_data_to_denied_caller(tmp_path: Path) -> None:
    async with refusing(tmp_path) as world:
        for token in ("owner", ""):
            source = CatalogSource(world.results, token=token)
            server = DnsServer(DnsConfig(), source, port=0)
            await server.start()
            try:
                await eventually(lambda source=source: source.is_ready and source.nodes.is_ready)  # type: ignore[misc]
                for name, kind in DNS_QUESTIONS:
                    question = dnslib.DNSRecord.question(name, kind)
                    reply = dnslib.DNSRecord.parse(await asyncio.to_thread(question.send, "127.0.0.1", server.port))
                    records = [*reply.rr, *reply.ar]
                    assert bool(records) == (token == "owner"), (name, kind, str(reply))
                    if not token:
                        assert MARK not in "".join(map(str, reply.auth))
                agent = partial_agent(world.results.servers, world.results)
                agent.tokens.dns = token
                lines = await in_lines(agent, encode_host(f"{MARK}-web.service.consul"))
                assert (f"{MARK}-node" in "".join(lines)) == (token == "owner")
            finally:
                await server.stop()
                source.close()


def commands() -> Iterator[str]:
    """Those of the CLI that ask an agent."""
    for noun in cli.NOUNS:
        subcommands = cli.commands_of(noun)
        yield from (f"{noun} {name}".strip() for name, command in subcommands.items() if command.http_flags)


async def test_no_cli_command_leaks_data_to_denied_caller(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with refusing(tmp_path) as world:

        async def said(command: str, *flags: str) -> str:
            words = [*command.split(), f"-http-addr={world.api.host}:{world.api.port}", *flags]
            await asyncio.to_thread(cli.main, words + ARGUMENTS.get(command, []))
            return command_output(capsys)

        before = world.stored()
        for command in commands():
            text = await said(command)
            for argument in ARGUMENTS.get(command, []):
                for said_of_it in (argument.rpartition("=")[2], argument.partition(".")[0]):
                    text = text.replace(said_of_it, "") if argument else text
            if "Permission denied" in text:  # an agent says who it is
                text = text.replace(f"{MARK}-node", "")
            assert MARK not in text, (command, text)
            assert ADDRESSES not in text
        assert world.stored() == before
        assert f"{MARK}/key:{MARK}" in await said("kv get", "-token=owner")


@pytest.mark.smoke
def test_every_route_declares_its_permissions() -> None:
    open_to_all = {(r.method, r.path) for r in all_routes() if r.may is anybody and "/v1/acl/" not in r.path}
    assert open_to_all == {
        ("GET", "/v1/agent/version"),
        ("GET", "/v1/catalog/datacenters"),
        ("GET", "/v1/config/schema/{kind}"),
        ("GET", "/v1/rostra/openapi.json"),
        # These give a constant response, and change nothing.
        ("GET", "/v1/internal/ui/metrics-proxy/{name}"),
    }
    at_the_agent = {r.path for r in all_routes() if r.path.startswith("/v1/agent/") and r.may is at_servers}
    assert at_the_agent == {"/v1/agent/connect/ca/roots", "/v1/agent/connect/ca/site-roots", "/v1/agent/dns/{name}"}
    assert {r.path for r in all_routes() if r.may is once_read} == {
        "/v1/agent/service/register",
        "/v1/agent/service/register/preview",
        "/v1/agent/check/register",
        "/v1/internal/acl/authorize",
        "/v1/agent/connect/authorize",
    }
    assert {r.path for r in all_routes() if r.may is local_list} == {"/v1/agent/services", "/v1/agent/checks"}
    assert {r.path for r in all_routes() if r.may is row_by_row} == {
        "/v1/connect/flows",
        "/v1/connect/host-denies",
        "/v1/connect/flows/simulate",
        "/v1/connect/traffic/{service}",
        "/v1/internal/page/access",
        "/v1/agent/connect/proxies",
        "/v1/internal/refused-registrations",
        "/v1/internal/refused-traffic",
        "/v1/agent/members",
        "/v1/agent/service/{id}",
        "/v1/connect/connections",
        "/v1/agent/health/service/id/{id}",
        "/v1/agent/health/service/name/{name}",
        "/v1/query/{query}/execute",
    }


async def test_denied_watch_responds_instead_of_hanging(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        await eventually(lambda: server.node.level.in_force == LEVEL)
        session = cluster.session(server)
        await session.write(SetKey(MARK, b"x"))
        server.node._authorize = refuse
        results = Results(session)
        agent = partial_agent(session, results, authorize=know_nothing)
        http = HttpServer(agent, routes=all_routes())
        api = Api(*await http.listen_tcp("127.0.0.1", 0), servers=session, agent=agent, server=http)  # type: ignore[arg-type]
        try:
            reply = await eventually(lambda: api.get(f"/v1/kv/{MARK}?index=1&wait=1s"))
            assert reply.status == 403
            assert reply.text.startswith("Permission denied: provided token lacks permission 'key:read'")
        finally:
            await http.close(1.0)
            await results.close()
