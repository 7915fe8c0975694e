"""Intentions and names in random case: check, match, authorize and a real proxy follow one rule, Consul 1.8.7's.

Destinations do not differ by case, sources do; two intentions whose names differ by case only are one. The rule is
written down below, and asked of a real Consul as well where there is one.
"""

import asyncio
import contextlib
import random
import socket
import ssl
from pathlib import Path
from typing import Any

import pytest

from rostra.acl.identity import ServiceIdentity
from rostra.agent.api.connect.leaf import ROUTES as MESH_ROUTES
from rostra.agent.proxies.snapshots.proxy_configs import in_order, rule_of
from rostra.connect_proxy.inbound import decide
from rostra.connect_proxy.snapshot import Leaf, ProxySnapshot, Rule
from rostra.server.state.mesh.ca import SetRoot
from rostra.server.state.mesh.intention import IntentionsFor
from tests.support.api.server import Api, make_api
from tests.support.mesh.builtin_proxies import Mesh, RunningProxy
from tests.support.real_consul import CONSUL, Asked, needs_consul, running_consul
from tests.support.store_servers import CLUSTER

NAMES = ("web", "db", "api")
PER_SET = 20
INTENTIONS = "/v1/connect/intentions"
TRUST_DOMAIN = f"{CLUSTER}.consul"
ROOT = {
    "id": "1f:6e",
    "name": "root",
    "serial": 7,
    "signing_key_id": "ec",
    "trust_domain": TRUST_DOMAIN,
    "not_before_ms": 1,
    "not_after_ms": 2,
    "cert_pem": "pem",
}
Triple = tuple[str, str, str]


def spelled(rng: random.Random, name: str) -> str:
    return "".join(rng.choice((c.lower(), c.upper())) for c in name)


def folded(source: str, destination: str) -> tuple[str, str]:
    return source.lower(), destination.lower()


def rule(intentions: list[Triple], source: str, destination: str) -> bool:
    """Return the winning intention, by a deliberately naive reference implementation."""
    best: tuple[int, bool] | None = None
    for named, target, action in intentions:
        if named in (source, "*") and target.lower() in (destination.lower(), "*"):
            rank = (2 * (target != "*") + (named != "*"), action == "deny")
            best = max(best or rank, rank)
    return best is None or not best[1]


class Ours:
    """Rostra's API over a store, asked from a thread, and real proxies with what its agent gives to them."""

    def __init__(self, api: Api, mesh: Mesh, directory: Path) -> None:
        self.api = api
        self.ask = Asked(api.host, api.port)
        self._mesh = mesh
        self._directory = directory
        self._app = mesh.app(_greet)
        self._proxies: dict[str, RunningProxy] = {}
        self._callers: dict[str, ssl.SSLContext] = {}

    def proxy_allows(self, source: str, destination: str) -> bool:
        leaf = Leaf("cert", "key")
        rules = self._rules(destination)
        snapshot = ProxySnapshot(
            "p", destination, TRUST_DOMAIN, "dc1", leaf, ("root",), default_allow=True, intentions=rules
        )
        return decide(snapshot, source).allowed

    def _rules(self, destination: str) -> tuple[Rule, ...]:
        return in_order(rule_of(row) for _, row in self.api.servers.store.evaluate(IntentionsFor(destination)).rows())

    def reaches(self, source: str, destination: str) -> bool:
        """Whether a connection over mutual TLS gets through the destination's proxy to the application."""
        if destination not in self._proxies:
            self._proxies[destination] = self._mesh.server(self._app, destination)
        proxy = self._proxies[destination]
        rules = self._rules(destination)
        if proxy.snapshot.intentions != rules:
            assert proxy.change(intentions=rules), proxy.log
        caller = self._caller(source)
        address = proxy.address()
        try:
            with socket.create_connection(address, 60) as plain:
                plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                with caller.wrap_socket(plain) as connection:
                    return connection.recv(1) == b"!"
        except ConnectionError, ssl.SSLError:
            return False

    def _caller(self, service: str) -> ssl.SSLContext:
        if service not in self._callers:
            context = self._callers[service] = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.load_verify_locations(cadata=self._mesh.ca.cert_pem)
            leaf = self._mesh.ca.leaf(service)
            path = self._directory / "leaf.pem"
            path.write_text(leaf.cert_pem + leaf.key_pem)
            context.load_cert_chain(path)
        return self._callers[service]


def _greet(connection: socket.socket) -> None:
    with connection:
        connection.sendall(b"!")


def allowed(ask: Asked, trust_domain: str, source: str, destination: str) -> tuple[bool, bool]:
    """Return the results of the check and authorize routes."""
    _, checked = ask("GET", f"{INTENTIONS}/check?source={source}&destination={destination}")
    uri = ServiceIdentity(trust_domain, "dc1", source).uri
    body = {"Target": destination, "ClientCertURI": uri, "ClientCertSerial": "1"}
    _, authorized = ask("POST", "/v1/agent/connect/authorize", body)
    return checked["Allowed"], authorized["Authorized"]


def matched(ask: Asked, by: str, name: str) -> list[Triple]:
    _, found = ask("GET", f"{INTENTIONS}/match?by={by}&name={name}")
    return [(i["SourceName"], i["DestinationName"], i["Action"]) for i in found[name] or ()]


def compare(rng: random.Random, ours: Ours, theirs: Asked | None, pairs: int, connected: int) -> None:
    """`connected`: so many pairs of each set of intentions make a connection, too."""
    trust_domain = theirs("GET", "/v1/connect/ca/roots")[1]["TrustDomain"] if theirs else ""
    for _ in range(pairs // PER_SET):
        for ask in filter(None, (ours.ask, theirs)):
            for row in ask("GET", INTENTIONS)[1]:
                assert ask("DELETE", f"{INTENTIONS}/{row['ID']}")[0] == 200
        there: list[Triple] = []
        for _ in range(rng.randint(1, 6)):
            source, destination = (rng.choice(("*", spelled(rng, rng.choice(NAMES)))) for _ in range(2))
            action = rng.choice(("allow", "deny"))
            body = {"SourceName": source, "DestinationName": destination, "Action": action}
            is_new = folded(source, destination) not in {folded(s, d) for s, d, _ in there}
            for ask in filter(None, (ours.ask, theirs)):
                status, text = ask("POST", INTENTIONS, body)
                assert (status == 200) is is_new, (there, body, text)
            if is_new:
                there.append((source, destination, action))
        for n in range(PER_SET):
            source, destination = (spelled(rng, rng.choice(NAMES)) for _ in range(2))
            expected = rule(there, source, destination)
            shown = (there, source, destination)
            assert allowed(ours.ask, TRUST_DOMAIN, source, destination) == (expected, expected), shown
            assert ours.proxy_allows(source, destination) is expected, shown
            if n < connected:
                assert ours.reaches(source, destination) is expected, shown
            mine = [matched(ours.ask, "source", source), matched(ours.ask, "destination", destination)]
            assert {t for t in there if folded(*t[:2])[1] in (destination.lower(), "*")} == set(mine[1]), shown
            if theirs is not None:
                assert allowed(theirs, trust_domain, source, destination) == (expected, expected), shown
                assert matched(theirs, "source", source) == mine[0], shown
                assert matched(theirs, "destination", destination) == mine[1], shown


@contextlib.asynccontextmanager
async def serving(directory: Path) -> Any:
    api = await make_api([route for route in MESH_ROUTES if route.path.endswith("/authorize")])
    api.servers.apply(SetRoot(ROOT, "key"))
    mesh = Mesh()
    try:
        yield Ours(api, mesh, directory)
    finally:
        mesh.stop()
        await api.server.close(1.0)
        await api.agent.results.close()


async def play(directory: Path, pairs: int, seed: int, *, connected: int, with_consul: bool) -> None:
    async with serving(directory) as ours:
        with running_consul() if with_consul else contextlib.nullcontext() as address:
            theirs = Asked(*address) if address else None
            await asyncio.to_thread(compare, random.Random(seed), ours, theirs, pairs, connected)


@pytest.mark.slow
@pytest.mark.parametrize("with_consul", [False, pytest.param(True, marks=needs_consul)])
async def test_check_match_authorize_and_the_proxy_agree_in_any_case(tmp_path: Path, with_consul: bool) -> None:
    await play(tmp_path, 200, 9, connected=2, with_consul=with_consul)


@pytest.mark.long
@pytest.mark.seeds(0)
async def test_two_thousand_names_in_random_case_are_decided_as_consul_does(tmp_path: Path, seed: int) -> None:
    await play(tmp_path, 2_000, seed, connected=PER_SET, with_consul=bool(CONSUL))
