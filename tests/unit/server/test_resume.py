"""A watch that resumes on another server matches a fresh read, and its index never decreases.

A real agent connection and cache talk to real stores and watches over sockets. The test stands in for the Raft log, and
decides how many entries each server has applied.
"""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from rostra.acl.authorizer import EVERYTHING
from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.rules import read_rules
from rostra.acl.templates import grants_of
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.caching.live import Live
from rostra.agent.cluster.connection import server_link
from rostra.agent.cluster.connection.dialed import ServerAddress
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.runtime.concurrency.tasks import Tasks
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.endpoint import Endpoint
from rostra.server.state.access.acl import DeleteTokens
from rostra.server.state.discovery.catalog import Deregister, Nodes, Register, ServiceNames
from rostra.server.state.discovery.health import Checks, ServiceInstances
from rostra.server.state.engine.snapshot import dump
from rostra.server.state.key_value.kv import DeleteKey, DeleteTree, GetKey, KeyNames, ListKeys, SetKey
from rostra.server.state.membership.cluster import Bootstrap
from rostra.server.state.transfer.restore import ReplaceState, StageState
from rostra.wire.transport.frames import pack, unpack
from tests.support.authorizers import Only
from tests.support.entries import encode_entry
from tests.support.waiting import eventually

QUERIES: list[Any] = [GetKey("a/1"), ListKeys("a/1"), ListKeys(""), KeyNames(""), ServiceNames(), Checks()]
QUERIES += [ServiceInstances("a-web")]
SECRET = "b-secret"


class Lists(Only):
    """An authorizer that may list all keys, and sees only its own."""

    def key_list(self, prefix: str) -> bool:
        return True


class Following:
    """The part of a Raft log that a follower uses in these tests."""

    is_leader = False
    leader_id = "another"
    commit_index = 0
    applied_index = 0

    def caught_up_age_s(self) -> float:
        return 0.0


class Server:
    async def _enrol(self, peer: Any) -> None:
        """Admit every node."""

    def __init__(self, world: World, name: str, kind: type[Endpoint]) -> None:
        self.world = world
        self.applied = 0
        self.path = world.directory / name
        self.node = ServerNode(node_id=name, name=name, datacenter="dc1", spawn=world.spawn, authorize=self._rights)
        self.node.raft = Following()  # type: ignore[assignment]
        unused: Any = None
        self.endpoint = kind(
            self.node,
            spawn=world.spawn,
            server_key=unused,
            enrol=self._enrol,
            accept_raft=unused,
            bootstrap=unused,
            handlers={},
            about=dict,
        )
        self.endpoint.listen_unix(self.path)

    def _rights(self, caller: Any) -> Any:
        return next(can for since, can in reversed(self.world.rights) if since <= self.applied)

    def catch_up(self) -> None:
        for entry in self.world.log[self.applied :]:
            self.applied += 1
            while not self.node.apply([entry]):
                pass


class World:
    def __init__(self, directory: Path, tasks: Tasks) -> None:
        self.directory = directory
        self.spawn = partial(tasks.start, "test")
        self.log: list[bytes] = []
        self.rights: list[tuple[int, Any]] = [(0, EVERYTHING)]  # each from so many entries on
        self.servers = [Server(self, "s1", Endpoint), Server(self, "s2", Endpoint), Server(self, "s3", Endpoint)]
        self.at = self.servers[0]
        self.do(Bootstrap("c1", (), "dc1", "", ""))
        self.catch_up()
        self.link = self.session()
        self.results = Results(self.link)

    def session(self, server: Server | None = None) -> ServerLink:
        async def addresses(has_failed: bool) -> list[ServerAddress]:
            return [ServerAddress(path=str((server or self.at).path))]

        unused: Any = None
        link = ServerLink(
            addresses=addresses,
            context=unused,
            about=lambda: {"name": "a1"},
            key_of=unused,
            spawn=self.spawn,
            jitter=lambda low, high: 0.001,
        )
        self.spawn(link.run())
        return link

    def do(self, command: Any) -> None:
        self.log.append(encode_entry(command, cluster_id="c1"))

    def allow(self, can: Any) -> None:
        self.do(DeleteTokens(()))  # any command that invalidates permissions
        self.rights.append((len(self.log), can))

    def catch_up(self) -> None:
        for server in self.servers:
            server.catch_up()

    def move(self, to: Server) -> None:
        self.at = to
        if self.link._connection is not None:
            self.link._connection.abort("its server is gone")

    def saved(self) -> list[bytes]:
        self.servers[0].catch_up()
        return list(next(filter(None, dump(self.servers[0].node.store))).chunks())

    def restore(self, chunks: list[bytes]) -> None:
        for number, chunk in enumerate(chunks):
            self.do(StageState("u", number, chunk))
        self.do(ReplaceState("u", len(chunks)))

    def shows_the_truth(self, live: Live) -> bool:
        rows = self.at.node.store.evaluate(live._query, self.rights[-1][1]).rows()
        return live.is_ready and live.rows == dict(unpack(pack(rows)))


@asynccontextmanager
async def world_in(directory: Path) -> AsyncIterator[World]:
    async with Tasks("test") as tasks:
        world = World(directory, tasks)
        try:
            yield world
        finally:
            await world.results.close()
            await tasks.stop()
            for server in world.servers:
                server.endpoint.close()


@pytest.fixture
def directory(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Provide a directory whose path is short enough for a socket. A stalled machine causes no timeouts."""
    monkeypatch.setattr(server_link, "LOCAL_PING_TIMEOUT_S", 600.0)
    monkeypatch.setattr(ServerNode.at_least, "__defaults__", (600.0,))
    return tmp_path_factory.mktemp("r")


def some_change(chance: random.Random) -> Any:
    service = chance.choice(["a-web", "b-web"])
    node = chance.choice(["a1", "a2", "b1"])
    check = {"id": "c", "name": "c", "status": chance.choice(["passing", "critical"]), "service_id": "w"}
    key = chance.choice(["a/1", "a/10", "a/2", SECRET])
    register = Register(node=node, address="10.0.0.1", service={"id": "w", "name": service}, checks=(check,))
    value = b"%d" % chance.randrange(3)
    return chance.choice([*[SetKey(key, value), register] * 3, DeleteKey(key), Deregister(node), DeleteTree("a/1")])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
async def test_resumed_watch_is_correct_under_random_histories(directory: Path, seed: int) -> None:
    chance = random.Random(seed)
    async with world_in(directory) as world:
        for i in range(250):  # several chunks
            world.do(SetKey(f"a/many/{i}", b""))
        saved = world.saved()
        lives = [world.results.live(query) for query in QUERIES]
        indexes: list[list[int]] = [[] for _ in lives]
        for live, seen in zip(lives, indexes):
            live.on_change(lambda live=live, seen=seen: seen.append(live.index))  # type: ignore[misc]
        others = Results(world.session(world.servers[1]))  # so some watches there are older than ours
        for query in QUERIES[::2]:
            others.live(query)
        for _ in range(12):
            for _ in range(chance.randrange(25)):
                what = chance.random()
                if what < 0.15:
                    world.move(chance.choice(world.servers))
                elif what < 0.22:
                    world.allow(chance.choice([EVERYTHING, Lists("a"), Lists("b"), Lists("a/1")]))
                elif what < 0.24:
                    world.restore(saved)
                elif what < 0.26:
                    saved = world.saved()
                elif what < 0.5:
                    chance.choice([world.at, *world.servers]).catch_up()
                    await asyncio.sleep(chance.choice([0, 0, 0.003]))
                else:
                    world.do(some_change(chance))
            world.catch_up()
            for live, seen in zip(lives, indexes):
                if live._query.allowed(world.rights[-1][1], world.at.node.tables):
                    await eventually(partial(world.shows_the_truth, live), what=f"{live._query} is right")
                seen.append(live.index)
        await others.close()
        for query, seen in zip(QUERIES, indexes):
            if all(query.allowed(can, world.at.node.tables) for _, can in world.rights):  # a refusal ends a watch
                assert seen == sorted(seen), query


async def test_index_does_not_decrease_on_a_server_with_an_older_watch(directory: Path) -> None:
    async with world_in(directory) as world:
        query = ListKeys("a/")
        second = world.servers[1]
        world.do(SetKey("a/1", b""))
        world.catch_up()
        others = Results(world.session(second))
        older = others.live(query)
        await eventually(lambda: older.is_ready)
        world.do(SetKey("a/2", b""))
        world.do(DeleteKey("a/2"))  # a watch that has seen neither stays at its index
        world.catch_up()
        live = world.results.live(query)
        await eventually(lambda: live.is_ready)
        index = live.index
        had = live._freshness
        assert older.index < index

        world.move(second)

        await eventually(lambda: live._freshness is not had)
        await others.close()
        assert live.index == index
        assert live.epoch == 0


async def test_resume_sends_only_visible_differences(directory: Path) -> None:
    async with world_in(directory) as world:
        world.allow(Lists("a"))
        for i in range(500):
            world.do(SetKey(f"a/{i}", b"x" * 200))
        world.catch_up()
        live = world.results.live(KeyNames("")), world.results.live(ListKeys(""))
        await eventually(lambda: all(map(world.shows_the_truth, live)))
        first, second = (server.node.watches.counts for server in world.servers[:2])
        kept = live[1].rows["a/0"]

        world.move(world.servers[1])
        for command in (SetKey("a/1", b"y"), DeleteKey("a/2"), SetKey(SECRET, b"z" * 5000), SetKey("a/new", b"")):
            world.do(command)
        world.catch_up()

        await eventually(lambda: all(map(world.shows_the_truth, live)))
        assert second["watch_full_answers"] == 0
        assert second["watch_resumes"] == 2
        assert second["watch_bytes_resumed"] < 300 < 100_000 < first["watch_bytes_full"]
        assert live[1].hides
        assert live[1].rows["a/0"] is kept


class Counting(Lists):
    """An authorizer that records each row that it checks."""

    looks = 0

    def key_read(self, key: str) -> bool:
        self.looks += 1
        return key.startswith(self.prefix)


async def test_equal_offers_are_compared_once(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rostra.server.node.watch_queue.PACKED_S", 600.0)
    monkeypatch.setattr("rostra.wire.reads.resume._SORTED_ROWS", 64)
    async with world_in(directory) as world, AsyncExitStack() as stack:
        query = ListKeys("")
        can = Counting("a")
        lives = list[Live]()
        world.allow(can)
        for i in range(300):
            world.do(SetKey(f"a/{i}", b""))
        links = [world.session() for _ in range(4)]
        for n, link in enumerate([world.session(world.servers[1]), *links]):
            world.do(SetKey(f"a/{n}/late", b""))  # each has its rows in another order
            world.catch_up()
            results = Results(link)
            stack.push_async_callback(results.close)
            lives.append(results.live(query))
            await eventually(lambda: all(map(world.shows_the_truth, lives)))
        second = world.at = world.servers[1]

        async def move(link: ServerLink, live: Live) -> int:
            """Move to the next server, and return the number of row checks that this cost."""
            had = live._freshness
            can.looks = 0
            assert link._connection is not None
            link._connection.abort("its server is gone")
            await eventually(lambda: live._freshness is not had)
            looks = can.looks
            assert world.shows_the_truth(live)
            return looks

        async def at_the_second_alone(*commands: Any) -> None:
            for command in commands:
                world.do(command)
            second.catch_up()
            await eventually(lambda: world.shows_the_truth(lives[0]))

        await at_the_second_alone(SetKey("a/1", b"y"), DeleteKey("a/2"))
        assert [await move(links[n], lives[n + 1]) for n in (0, 1)] == [304, 0]
        await at_the_second_alone(DeleteKey("a/3"))
        assert [await move(links[n], lives[n + 1]) for n in (2, 3)] == [303, 0]


def agent_rights(node: str, rules: dict[str, Any] | None = None) -> PolicyAuthorizer:
    grants = *grants_of("node", node), *grants_of("builtin/dns"), *read_rules(rules or {}).grants
    return PolicyAuthorizer(frozenset(grants))


async def test_agents_with_a_token_each_share_a_comparison_unless_rows_are_hidden(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rostra.server.node.watch_queue.PACKED_S", 600.0)
    rights = {name: agent_rights(name) for name in ("n0", "n1", "n2")}
    rights["limited"] = agent_rights("n3", {"node": {"n7": {"policy": "deny"}}})
    monkeypatch.setattr(Server, "_rights", lambda self, caller: rights[caller.token])
    async with world_in(directory) as world, AsyncExitStack() as stack:
        for n in range(150):
            world.do(Register(node=f"n{n}", address="10.0.0.1"))
        world.catch_up()
        second = world.servers[1]
        lives = dict[str, Live]()
        links = {token: world.session(second if token == "n0" else None) for token in rights}
        for token, link in links.items():
            results = Results(link)
            stack.push_async_callback(results.close)
            lives[token] = results.live(Nodes(), token=token)
        await eventually(lambda: all(live.is_ready for live in lives.values()))

        world.at = second
        for token in ("n1", "n2", "limited"):
            links[token]._connection.abort("its server is gone")  # type: ignore[union-attr]
        await eventually(lambda: second.node.watches.counts["watch_resumes"] == 3)
        await eventually(lambda: not second.node.watches.answers.under_way)
        assert len(second.node.watches.answers._compared) == 2

        for node in ("n7", "n8"):
            world.do(Register(node=node, address="10.0.0.2"))
        world.catch_up()
        await eventually(lambda: all("10.0.0.2" in live.rows["n8"] for live in lives.values()))
        assert [("n7" in live.rows, live.hides) for live in lives.values()] == [(True, False)] * 3 + [(False, True)]


@pytest.mark.parametrize(
    "bound", ["rostra.wire.reads.resume.ROWS_MAX", "rostra.server.node.watch_queue.OFFERED_BYTES_MAX"]
)
async def test_offer_over_the_limit_gets_a_full_equal_result(
    directory: Path, monkeypatch: pytest.MonkeyPatch, bound: str
) -> None:
    monkeypatch.setattr(bound, 20)
    async with world_in(directory) as world:
        for i in range(50):
            world.do(SetKey(f"a/{i}", b""))
        world.catch_up()
        live = world.results.live(ListKeys(""))
        await eventually(lambda: world.shows_the_truth(live))

        world.move(world.servers[1])
        world.do(DeleteTree("a/4"))
        world.catch_up()

        await eventually(lambda: world.shows_the_truth(live))
        await eventually(lambda: world.at.node.watches.answers.offered_bytes == 0)
