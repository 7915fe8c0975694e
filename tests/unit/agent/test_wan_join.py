import random
from types import SimpleNamespace

import pytest

from rostra.agent.cluster.access.tokens import Tokens
from rostra.agent.cluster.membership.discovery import Discovery
from rostra.agent.cluster.sites.wan_join import ConfiguredLinks, rpc_address
from rostra.agent.config import Config
from rostra.agent.definitions.values import Secret
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.tls.link_token import PREFIX, LinkToken, parse_link_token
from rostra.server.state.federation.link import LinkRow
from rostra.wire.errors import BadRequest, NoLeader
from tests.support.waiting import eventually

TOKEN = LinkToken(bytes(range(32)), "dc1", "cluster", "dc2", 1, (("::1", 8300), ("a.example", 1)), ("ab" * 16,))


@pytest.mark.parametrize(
    ("address", "ports", "expected"),
    [
        ("a", (8300, 8302), ("a", 8300)),
        ("a:8302", (8300, 8302), ("a", 8300)),
        ("[::1]:8302", (8300, -1), ("::1", 8300)),
        ("a:9000", (8300, 8302), ("a", 9000)),
        ("a", (9300, 9302), ("a", 9300)),
        ("a:9302", (9300, 9302), ("a", 9300)),
        ("a:8302", (9300, 9302), ("a", 8300)),
        ("a:8302", (8302, 9302), ("a", 8302)),
    ],
)
def test_consul_wan_address_maps_to_the_rpc_port(address, ports, expected):
    assert rpc_address(address, Config(server_port=ports[0], wan_port=ports[1])) == expected


def test_link_token_survives_line_breaks_and_any_damage_is_noticed():
    text = TOKEN.encode()
    chance = random.Random(1)
    assert parse_link_token(f" {text[:50]}\n{text[50:]}\n") == TOKEN
    for at in range(len(PREFIX), len(text) - 1):
        for damaged in (text[:at], text[:at] + chance.choice([c for c in "ab!" if c != text[at]]) + text[at + 1 :]):
            with pytest.raises(BadRequest, match="the link token is damaged"):
                parse_link_token(damaged)
    with pytest.raises(BadRequest, match="newer version"):
        parse_link_token(text.replace("link1", "link2"))


class Server:
    """Responds to each host or link token with the outcome in `outcomes`, and lists the links in `states`."""

    def __init__(self, **settings):
        self.outcomes = {}
        self.states = {}
        self.asked = []
        self.tokens = Tokens()
        config = Config(retry_interval_wan_s=0.01, **settings)
        self.tasks = Tasks("test")
        self.links = ConfiguredLinks(self, self, self.tokens, lambda: config, Discovery(self.tasks, 1))

    async def call(self, method, arguments, **_):
        self.asked.append(arguments)
        outcome = self.outcomes.get(arguments.get("host") or arguments["token"], "unreachable")
        if isinstance(outcome, Exception):
            raise outcome
        return {"outcome": outcome, "datacenter": "dc2" if outcome in ("linked", "waiting") else "", "reason": ""}

    async def fetch(self, query, **_):
        return SimpleNamespace(rows={name: tuple(LinkRow(name, state)) for name, state in self.states.items()})

    def count(self, what):
        return sum(what in arguments.values() for arguments in self.asked)

    async def rounds(self, what):
        """Wait until `what` has been tried three more times."""
        wanted = self.count(what) + 3
        await eventually(lambda: self.count(what) >= wanted)


async def test_retry_loop_asks_again_only_while_a_link_is_not_active():
    server = Server(retry_join_wan=("127.0.0.1", "127.0.0.2", "127.0.0.3", "127.0.0.4"))
    server.outcomes = {"127.0.0.1": "own", "127.0.0.2": "waiting", "127.0.0.3": "removed"}
    server.tasks.start("links", server.links.run())
    try:
        await server.rounds("127.0.0.2")
        await server.tokens.give("replication", "secret")
        await server.rounds("secret")
        server.outcomes["127.0.0.2"] = "linked"
        server.states["dc2"] = "active"
        await server.rounds("127.0.0.4")
        before = server.count("127.0.0.2")
        await server.rounds("127.0.0.4")
        assert [server.count(f"127.0.0.{n}") for n in (1, 2, 3)] == [1, before, 1]
        server.states["dc2"] = "failing"
        await server.rounds("127.0.0.2")
    finally:
        await server.tasks.stop()


async def test_start_join_wan_is_retried_while_no_address_responds():
    server = Server(start_join_wan=("127.0.0.2",))
    server.tasks.start("links", server.links.run())
    try:
        await server.rounds("127.0.0.2")
        assert server.count("127.0.0.2") > 1
    finally:
        await server.tasks.stop()


async def test_link_token_is_retried_unless_it_has_worked_or_is_invalid():
    server = Server(link_token=Secret("good, bad,later"))
    server.outcomes = {"good": "linked", "bad": BadRequest("damaged"), "later": NoLeader("unreachable")}
    server.tasks.start("links", server.links.run())
    try:
        await server.rounds("later")
        assert server.count("good") == 1
        assert server.count("bad") == 1
    finally:
        await server.tasks.stop()


async def test_cluster_that_is_not_ready_is_retried_without_a_warning(capsys):
    server = Server(retry_join_wan=("127.0.0.1",))
    server.outcomes = {"127.0.0.1": "not-ready"}
    server.tasks.start("links", server.links.run())
    try:
        await server.rounds("127.0.0.1")
        assert "[WARN]" not in capsys.readouterr().err
    finally:
        await server.tasks.stop()
