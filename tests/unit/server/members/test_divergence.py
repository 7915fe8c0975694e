"""Tests which servers stop for which checksums, with the monitors of a whole cluster and no network."""

import asyncio
import random
from functools import partial
from itertools import chain, repeat
from types import SimpleNamespace

import pytest

from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.observability import conditions
from rostra.runtime.storage.damaged_files import UnusableData
from rostra.server.members import divergence
from rostra.server.members.divergence import DivergenceMonitor, build_id, source_hash
from rostra.server.raft.configuration import REPLICA, VOTER, Member
from rostra.wire.errors import Denied
from rostra.wire.methods.raft import COMPARE_CHECKSUMS


class Servers:
    """Each string of `histories` is a server, and each of its letters is a span's checksum. A "-" is unknown.

    A capital letter has the data of its small letter, and other bookkeeping.
    """

    def __init__(self, directory, histories, *, seed=0, replicas="", upgraded="", removes_stopped=False, may_stop=True):
        self.stopped = set()
        self._chance = random.Random(seed)
        self._upgraded = upgraded
        self._removes_stopped = removes_stopped
        names = [str(number) for number in range(len(histories))]
        members = tuple(Member(n, "", 0, n, n, REPLICA if n in replicas else VOTER) for n in names)
        self._raft = SimpleNamespace(members=members, members_committed=True)
        rows = {name: SimpleNamespace(name=name, role="server", status="alive") for name in names}
        self.monitors = {}
        (directory / "server").mkdir(exist_ok=True)
        for name, history in zip(names, histories, strict=True):
            spans = {
                index: ord(letter) << 32 | ord(letter.lower())
                for index, letter in enumerate(history, 1)
                if letter != "-"
            }
            node = SimpleNamespace(name=name, raft=self._raft, peer=partial(self._client, name))
            node.store = SimpleNamespace(span_checksums=spans.copy)
            node.tables = SimpleNamespace(members=SimpleNamespace(rows=rows))
            stop = partial(self._stop, name) if may_stop else None
            self.monitors[name] = DivergenceMonitor(node, directory, self._delay, stop)

    async def run(self):
        async with Tasks("test") as tasks:
            for name, monitor in self.monitors.items():
                tasks.start(name, monitor.run(self._raft))
            for _ in range(100):
                await self._delay()
        return "".join(sorted(self.stopped))

    async def _delay(self):
        for _ in range(self._chance.randrange(6)):
            await asyncio.sleep(0)

    def _stop(self, name):
        self.stopped.add(name)
        if self._removes_stopped:
            self._raft.members = tuple(member for member in self._raft.members if member.name != name)

    def _client(self, caller, name):
        build = {"build": "another"} if (caller in self._upgraded) != (name in self._upgraded) else {}

        async def call(verb, method, args):
            await self._delay()
            peer = SimpleNamespace(role="server", node_id=caller)
            reply = await self.monitors[name].table[method].run(peer, args | build, None)
            await self._delay()
            return reply | build

        return None if name == caller or name in self.stopped else SimpleNamespace(call=call)


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr(divergence, "COMPARE_EVERY_S", 0)


@pytest.mark.parametrize(
    ("histories", "options", "stopped"),
    [
        ("x a a", {}, "0"),
        ("x x a a a", {}, "01"),
        ("a a a x", {"replicas": "3"}, "3"),
        ("x a A", {}, "0"),
        ("A a a", {}, ""),
        ("x a a", {"may_stop": False}, ""),
        ("x a", {}, ""),
        ("x a -", {}, ""),
        ("x y z", {}, ""),
        ("x x a a", {}, ""),
        ("xx ax xa -- --", {}, ""),
        ("x a a", {"upgraded": "0"}, ""),
        ("x a a", {"replicas": "12"}, ""),
    ],
)
async def test_server_stops_only_if_a_quorum_agrees_against_it(tmp_path, histories, options, stopped):
    assert await Servers(tmp_path, histories.split(), **options).run() == stopped


@pytest.mark.slow
@pytest.mark.parametrize("removes_stopped", [False, True])
@pytest.mark.parametrize("count", [3, 5, 7])
async def test_majority_keeps_running_although_every_server_is_outvoted(tmp_path, count, removes_stopped):
    histories = ["a" * number + "x" + "a" * (count - number) for number in range(count)]
    runs = [await Servers(tmp_path, histories, seed=seed, removes_stopped=removes_stopped).run() for seed in range(8)]
    assert 0 < max(map(len, runs)) <= count // 2


async def test_others_report_a_server_that_diverges_while_its_request_is_under_way(tmp_path):
    servers = Servers(tmp_path, ["x", "a", "a"])
    diverging = servers.monitors["0"]
    store = diverging._node.store
    checksums = chain([{}], repeat(store.span_checksums()))
    store.span_checksums = partial(next, checksums)
    await diverging.run(servers._raft)
    assert servers.stopped == {"0"}

    conditions.reset()
    await servers.monitors["1"]._compare_all(servers._raft)
    assert [each.problem for each in conditions.current()] == ["it differs from the state of 0 (at index 1)"]


async def test_client_cannot_report_checksums(tmp_path):
    handler = Servers(tmp_path, ["a"]).monitors["0"].table[COMPARE_CHECKSUMS]
    with pytest.raises(Denied):
        await handler.run(SimpleNamespace(role="client"), {"build": build_id(), "spans": [(0, 0)]}, None)


async def test_difference_in_bookkeeping_is_one_warning(tmp_path):
    servers = Servers(tmp_path, ["aA", "aa", "aa"])
    await servers.run()
    assert [(each.part, each.is_critical) for each in conditions.current()] == [(divergence.BOOKKEEPING_PART, False)]

    conditions.reset()
    await servers.run()
    assert conditions.current() == []


def test_server_with_a_marker_does_not_start(tmp_path):
    (tmp_path / "server").mkdir()
    (tmp_path / divergence.MARKER).write_text("This server's data had diverged at index 200.\n")
    with pytest.raises(UnusableData, match="force-leave -prune s1"):
        divergence.check_not_diverged(tmp_path, "s1")


def test_build_depends_on_the_source_and_not_on_its_place(tmp_path):
    for place in ("wheel/server", "repository/server", "checkout"):
        (tmp_path / place).mkdir(parents=True)
    (tmp_path / "checkout/server").symlink_to(tmp_path / "repository/server")
    assert source_hash(tmp_path / "wheel") != source_hash(tmp_path / "checkout")

    for place in ("wheel", "checkout"):
        (tmp_path / place / "server/store.py").write_text("LIMIT = 1")
    assert source_hash(tmp_path / "wheel") == source_hash(tmp_path / "checkout")

    (tmp_path / "repository/server/store.py").write_text("LIMIT = 2")
    assert source_hash(tmp_path / "wheel") != source_hash(tmp_path / "checkout")
