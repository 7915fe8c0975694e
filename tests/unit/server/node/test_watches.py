"""Shared watches: subscribers' rows equal a fresh evaluation, and nothing is leaked."""

import asyncio
import gc
import random
import time
from collections.abc import Callable
from typing import Any

import pytest

from rostra.acl.authorizer import EVERYTHING
from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.rules import Grant
from rostra.runtime.concurrency import slices
from rostra.server.node.watch_queue import LONG_AT_ONCE, Answers
from rostra.server.node.watches import LAG_CHUNKS, SLICE_ROWS, SLICE_SUBSCRIBERS, SharedWatch, Watches
from rostra.server.state.discovery.catalog import (
    BARE_SERVICE_NAMES,
    Deregister,
    Nodes,
    NodeServices,
    Register,
    ServiceNames,
)
from rostra.server.state.discovery.health import Checks, NodeChecks, ServiceInstances
from rostra.server.state.engine.transaction import PART_ROWS
from rostra.server.state.key_value.kv import DeleteKey, DeleteTree, GetKey, KeyNames, ListKeys, SetKey
from rostra.server.state.membership.cluster import Bootstrap
from rostra.server.state.store import Store
from rostra.wire.caller import Caller
from rostra.wire.errors import RostraError
from rostra.wire.reads.resume import MARK_BYTES, ROWS_MAX
from rostra.wire.rpc import CREDIT_CHUNKS, DONE, END, FULL, ServedStream
from rostra.wire.transport.frames import pack, unpack
from rostra.wire.transport.scheduler import TURN_BUDGET_S, Scheduler
from tests.support.authorizers import Nothing, Only
from tests.support.entries import encode_entry


class Wire:
    """A fake connection that assembles the rows of each stream as an agent would."""

    def __init__(self) -> None:
        self.connection = self
        self.reads = True
        self.chunks_untaken = 0
        self.streams: dict[int, ServedStream] = {}
        self.views: dict[int, dict[Any, Any]] = {}
        self.chunks: dict[int, int] = {}
        self.done: set[int] = set()
        self.failed: dict[int, str] = {}
        self.indexes: dict[int, int] = {}
        self.out_of_order: set[int] = set()
        self.told: dict[int, str] = {}

    def open(self) -> ServedStream:
        number = len(self.views) + 1
        stream = self.streams[number] = ServedStream(self, number)  # type: ignore[arg-type]
        self.views[number] = {}
        self.chunks[number] = 0
        return stream

    def take(self, number: int, chunks: int = 1) -> None:
        stream = self.streams[number]
        stream.credit = min(stream.credit + chunks, CREDIT_CHUNKS)
        stream._wake()

    def send_error(self, number: int, error: RostraError) -> None:
        self.failed[number] = error.code

    def send(self, payload: bytes) -> None:
        number, _, flags, index, _, rows, removed = unpack(payload)
        self.told[number] = self.told.get(number, "") + repr((rows, removed))
        if index < self.indexes.get(number, 0):
            self.out_of_order.add(number)
        self.indexes[number] = index
        if self.reads and number in self.streams:
            self.take(number)
        view = self.views[number]
        self.chunks[number] += 1
        if flags & FULL:
            view.clear()
        view.update(rows)
        for key in removed:
            view.pop(key, None)
        if flags & (DONE | END):
            self.done.add(number)


class Server:
    """A store with watches. Commands are applied as the Raft log would apply them."""

    def __init__(self) -> None:
        self.store = Store()
        self.tasks: set[asyncio.Task[None]] = set()
        self.watches = Watches(self.store, self.spawn)
        self.wire = Wire()
        self.sequence = 0
        self.do(Bootstrap("c1", (), "dc1", "", ""))

    def spawn(self, coro: Any) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(coro)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        return task

    def do(self, command: Any) -> Any:
        while not self.do_some(command):
            pass
        return self.result

    def do_some(self, command: Any) -> bool:
        """Apply one part of a command, as a server does in one loop iteration. Return whether it was the last."""
        results, touches, _ = self.store.apply_all((encode_entry(command, cluster_id="c1"),))
        self.watches.applied(touches)
        self.result = results[0] if results else None
        return bool(results)

    def watch(self, query: Any, can: Any = EVERYTHING, *, once: bool = False) -> int:
        stream = self.wire.open()
        self.watches.subscribe(query, stream, can, once=once)
        return stream.id

    def cancel(self, number: int) -> None:
        self.wire.streams.pop(number)._cancel()

    def truth(self, query: Any, can: Any = EVERYTHING) -> dict[Any, Any]:
        rows = self.store.evaluate(query, can).rows()
        return dict(unpack(pack(rows)))

    async def until(self, condition: Callable[[], Any]) -> None:
        """Wait for a condition, checking it in each loop iteration."""
        async with asyncio.timeout(120):
            while not condition():
                await asyncio.sleep(0)

    async def settled(self) -> None:
        for _ in range(20):
            await asyncio.sleep(0)
        async with asyncio.timeout(30):
            while any(watch._busy or watch._sending for watch in self.watches._by_query.values()):
                await asyncio.sleep(0)
            while self.watches.answers.queue:
                await asyncio.sleep(0)
        for _ in range(50):
            await asyncio.sleep(0)


async def test_each_change_is_sent_without_batching_delay() -> None:
    server = Server()
    server.do(SetKey("k", b"first"))
    number = server.watch(GetKey("k"))
    await server.settled()
    for value in range(20):
        server.do(SetKey("k", b"%d" % value))
        for _ in range(10):  # no timer gathers changes: a few turns of the loop are enough
            turned = asyncio.Event()
            asyncio.get_running_loop().call_soon(turned.set)
            await turned.wait()
        assert server.wire.views[number] == server.truth(GetKey("k"))


@pytest.mark.parametrize(("checks", "check_deltas"), [((), 0), (({"id": "alive", "service_id": "web"},), 2)])
async def test_registration_and_deregistration_publish_once_to_each_watch_that_changes(
    checks: tuple[dict[str, str], ...], check_deltas: int
) -> None:
    server = Server()
    server.do(Register("n", "10.0.0.1"))
    streams = [server.watch(query) for query in (NodeServices("n"), BARE_SERVICE_NAMES, NodeChecks("n"))]
    await server.settled()

    server.do(Register("n", skip_node_update=True, service={"name": "web"}, checks=checks))
    await server.settled()
    server.do(Deregister("n", service_id="web"))
    await server.settled()

    assert [server.wire.chunks[number] - 1 for number in streams] == [2, 2, check_deltas]
    assert server.watches.deltas == 4 + check_deltas


async def test_service_list_without_tags_ignores_tag_changes() -> None:
    server = Server()
    server.do(Register("n", "10.0.0.1", service={"name": "web", "tags": ("a",)}))
    bare = server.watch(BARE_SERVICE_NAMES)
    tagged = server.watch(ServiceNames())
    await server.settled()
    server.do(Register("n", "10.0.0.1", service={"name": "web", "tags": ("b",)}))
    await server.settled()
    assert server.wire.chunks[bare] == 1
    assert server.wire.chunks[tagged] == 2
    server.do(Register("n", "10.0.0.1", service={"name": "db", "tags": ("c",)}))
    await server.settled()
    assert server.wire.views[bare] == {"db": ((),), "web": ((),)}


@pytest.mark.slow
async def test_deltas_stay_ordered_while_subscribers_change() -> None:
    server = Server()
    chance = random.Random(7)
    server.do(SetKey("k", b"0"))
    numbers = [server.watch(GetKey("k")) for _ in range(SLICE_SUBSCRIBERS * 5)]
    await server.settled()
    for round_ in range(40):
        server.do(SetKey("k", b"1 %d" % round_))
        await asyncio.sleep(0)  # the first of them have it
        for number in chance.sample(numbers, 40):
            numbers.remove(number)
            server.cancel(number)
        numbers += [server.watch(GetKey("k")) for _ in range(chance.choice((40, 400)))]
        server.do(SetKey("k", b"2 %d" % round_))
        for _ in range(chance.randrange(30)):
            await asyncio.sleep(0)
    await server.settled()
    assert not server.wire.out_of_order
    truth = server.truth(GetKey("k"))
    assert [n for n in numbers if server.wire.views[n] != truth] == []


@pytest.mark.parametrize("after_first", [False, True])
async def test_failing_query_ends_only_its_own_watches(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], after_first: bool
) -> None:
    def fails(*args: Any) -> Any:
        raise KeyError("a defect")

    server = Server()
    server.do(SetKey("k", b"0"))
    number = server.watch(ListKeys(""))
    if after_first:
        await server.settled()
    monkeypatch.setattr(ListKeys, "row", fails)
    server.do(SetKey("k", b"1"))
    await server.settled()
    assert server.wire.failed == {number: "internal"}
    assert "a defect" in capsys.readouterr().err
    assert len(server.watches) == 0
    monkeypatch.undo()
    again = server.watch(ListKeys(""))
    await server.settled()
    assert server.wire.views[again] == server.truth(ListKeys(""))


async def test_watch_cancelled_before_its_first_result_leaks_nothing() -> None:
    server = Server()
    server.do(SetKey("k", b"0"))
    for turns in range(6):
        number = server.watch(GetKey("k"))
        for _ in range(turns):
            await asyncio.sleep(0)
        server.cancel(number)
        await server.settled()
        assert not server.watches._by_query
        assert not server.watches._by_watch_key


async def test_first_result_completes_under_constant_writes() -> None:
    server = Server()
    for i in range(SLICE_ROWS * 3):
        server.do(SetKey(f"k/{i}", b"0"))
    stop = False
    count = 0

    def change() -> None:
        nonlocal count
        if not stop:
            count += 1
            for i in range(3):
                server.do(SetKey(f"k/{i}", b"%d" % count))
            asyncio.get_running_loop().call_soon(change)

    change()
    number = server.watch(ListKeys("k/"), once=True)
    try:
        for _ in range(2000):
            await asyncio.sleep(0)
            if number in server.wire.done:
                break
        assert number in server.wire.done
        assert len(server.wire.views[number]) == SLICE_ROWS * 3
    finally:
        stop = True
    await server.settled()


async def test_result_has_one_index_when_writes_outpace_the_slices(monkeypatch) -> None:
    monkeypatch.setattr(slices, "BUDGET_S", 0)
    server = Server()
    query = ListKeys("k/")
    truths = {}
    number = server.watch(query)
    for round_ in range(100):
        for i in range(SLICE_ROWS * 3):
            server.do(SetKey(f"k/{i}", b"%d" % round_))
        truths[server.store.index] = server.truth(query)
        await asyncio.sleep(0)
        if number in server.wire.done:
            break
    assert number in server.wire.done
    assert server.wire.views[number] == truths[server.wire.indexes[number]]
    await server.settled()


async def test_large_change_is_sent_over_many_iterations_as_one_update() -> None:
    server = Server()
    server.watches.turns = Scheduler(asyncio.get_running_loop().call_soon, lambda: 0.0)
    number = server.watch(ListKeys("k/"))
    await server.settled()
    server.wire.done.clear()
    for i in range(SLICE_ROWS * 10):
        server.do(SetKey(f"k/{i}", b""))
    while not server.wire.done:
        before = server.wire.chunks[number]
        await asyncio.sleep(0)
        assert server.wire.chunks[number] <= before + 1
    assert server.wire.views[number] == server.truth(ListKeys("k/"))


async def test_watched_folder_is_visible_only_while_it_has_a_readable_key() -> None:
    server = Server()
    can = PolicyAuthorizer(frozenset({Grant("key", "a/secret", True, "deny")}), True)
    whole = server.watch(KeyNames("", "/"))
    partial = server.watch(KeyNames("", "/"), can)
    for command, is_listed in ((SetKey("a/secret", b""), False), (SetKey("a/b", b""), True), (DeleteKey("a/b"), False)):
        server.do(command)
        await server.settled()
        assert list(server.wire.views[whole]) == ["a/"]
        assert bool(server.wire.views[partial]) is is_listed
    read = server.watch(KeyNames("", "/"), once=True)
    await server.settled()
    assert server.wire.indexes[read] == server.store.index


async def test_result_is_consistent_on_a_busy_loop() -> None:
    server = Server()
    loop = asyncio.get_running_loop()
    busy = server.watches.turns = Scheduler(loop.call_soon, turn_s=0, backlog_s=60, slice_s=0)
    for i in range(SLICE_ROWS * 3):
        server.do(SetKey(f"k/{i}", b"0"))
    server.watch(ListKeys("k/"))
    await server.settled()
    numbers = []
    for begin_late in (False, True):
        loop.call_soon(busy.begin)  # so that nobody else begins in that turn
        numbers.append(server.watch(ListKeys("k/"), once=True))
        if begin_late:
            await asyncio.sleep(0)
        server.do(DeleteTree("k/"))
        await server.settled()
        for i in range(SLICE_ROWS * 3):
            server.do(SetKey(f"k/{i}", b"0"))
        await server.settled()
    assert {len(server.wire.views[number]) for number in numbers} <= {0, SLICE_ROWS * 3}


async def test_partly_deleted_tree_is_never_visible() -> None:
    shown: set[int] = set()

    class Measuring(Wire):
        def send(self, payload: bytes) -> None:
            super().send(payload)
            number, _, flags, *_ = unpack(payload)
            if flags & (DONE | END):
                shown.add(len(self.views[number]))

    server = Server()
    server.wire = Measuring()
    for i in range(PART_ROWS * 4):
        server.do(SetKey(f"k/{i}", b""))
    server.watch(ListKeys("k/"))
    await server.settled()
    while not server.do_some(DeleteTree("k/")):
        server.watch(ListKeys("k/"), once=True)
        server.watch(KeyNames("k/"))
        for _ in range(30):
            await asyncio.sleep(0)
    await server.settled()
    assert shown == {0, PART_ROWS * 4}
    assert [number for number in server.wire.streams if server.wire.views[number]] == []


async def test_watch_that_begins_during_a_large_command_gets_both_states() -> None:
    server = Server()
    for i in range(PART_ROWS * 4):
        server.do(SetKey(f"k/{i}", b""))
    watches: list[int] = []
    while not server.do_some(DeleteTree("k/")):
        watches.append(server.watch(GetKey(f"k/{len(watches)}")))
        await server.until(lambda: server.wire.views.get(watches[-1]))
    await server.settled()
    assert len(watches) > 1
    assert [number for number in watches if server.wire.views[number]] == []


@pytest.mark.slow
async def test_index_is_sent_with_all_its_rows() -> None:
    server = Server()
    chance = random.Random(11)
    changed_at: dict[str, list[int]] = {}
    stale: list[tuple[str, int, int]] = []
    checked = 0

    class Checking(Wire):
        def send(self, payload: bytes) -> None:
            nonlocal checked
            super().send(payload)
            _, _, flags, index, _, _, _ = unpack(payload)
            if flags & DONE:
                checked += 1
                for key, row in self.views[number].items():
                    if row[-1] < max((at for at in changed_at[key] if at <= index), default=0):
                        stale.append((key, row[-1], index))

    def change(key: str) -> None:
        server.do(SetKey(key, b"%d" % chance.getrandbits(32)))
        changed_at.setdefault(key, []).append(server.store.index)

    server.wire = Checking()
    keys = [f"k/{i}" for i in range(SLICE_ROWS * 3)]
    for key in keys:
        change(key)
    number = server.watch(ListKeys("k/"))
    await server.settled()
    server.wire.reads = False
    for _ in range(5):
        for _ in range(CREDIT_CHUNKS + LAG_CHUNKS):  # until it gets no more
            change(keys[0])
            await server.settled()
        for key in keys:
            change(key)
        for _ in range(400):
            change(chance.choice(keys))
            server.wire.take(number)
            await asyncio.sleep(0)
    assert checked > 10
    assert stale == []


@pytest.mark.parametrize("rows", [1, SLICE_ROWS * 20])
async def test_blocked_subscriber_uses_limited_memory_and_catches_up(rows: int) -> None:
    server = Server()
    for i in range(rows):
        server.do(SetKey(f"k/{i}", b"0"))
    number = server.watch(ListKeys("k/"))
    await server.settled()
    server.wire.reads = False
    for i in range(1000):
        server.do(SetKey(f"k/{i % 7}", b"%d" % i + b"x" * 400))
        server.do(DeleteKey(f"k/{i % 11}"))
        await asyncio.sleep(0)
    await server.settled()
    assert server.wire.chunks[number] <= CREDIT_CHUNKS + LAG_CHUNKS + rows // SLICE_ROWS + 2
    assert server.wire.streams[number].credit >= -LAG_CHUNKS - 2
    server.wire.reads = True
    server.wire.take(number, LAG_CHUNKS + CREDIT_CHUNKS)
    await server.settled()
    server.do(SetKey("k/0", b"last"))
    await server.settled()
    assert server.wire.views[number] == server.truth(ListKeys("k/"))


async def test_subscriber_too_far_behind_must_resubscribe(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rostra.server.node.watches.MISSED_MAX", 50)
    server = Server()
    server.wire.reads = False
    for i in range(SLICE_ROWS * 20):
        server.do(SetKey(f"k/{i}", b"0"))
    number = server.watch(ListKeys("k/"))
    await server.settled()
    for i in range(60):
        server.do(SetKey(f"k/{i}", b"1"))
    await server.settled()
    assert server.wire.failed[number] == "timeout"
    assert not server.watches._by_query


async def test_all_watch_kinds_match_a_fresh_evaluation() -> None:
    server = Server()
    chance = random.Random(3)
    queries = [GetKey("a/1"), ListKeys("a/"), KeyNames(""), ServiceInstances("web"), ServiceInstances("Web")]
    numbers = {server.watch(query): query for query in queries}
    for _ in range(600):
        key = chance.choice(["a/1", "a/2", "a/b/3", "b"])
        node = f"n{chance.randrange(4)}"
        status = chance.choice(["passing", "critical"])
        server.do(
            chance.choice(
                [
                    SetKey(key, b"%d" % chance.randrange(3)),
                    DeleteKey(key),
                    DeleteTree(chance.choice(["a/", "a/b"])),
                    Register(node=node, address=f"10.0.0.{chance.randrange(9)}", service={"id": "w", "name": "web"}),
                    Register(node=node, address="10.0.0.1", checks=({"id": "c", "name": "c", "status": status},)),
                ]
            )
        )
        if chance.random() < 0.2:
            await asyncio.sleep(0)
    await server.settled()
    for number, query in numbers.items():
        assert server.wire.views[number] == server.truth(query), query


async def test_permission_change_ends_only_the_affected_streams() -> None:
    server = Server()
    rights: dict[str, Any] = {"one": EVERYTHING, "other": EVERYTHING}
    server.watches.may_see = lambda query, caller: rights[caller.token]
    streams = {token: server.wire.open() for token in rights}
    for token, stream in streams.items():
        server.watches.subscribe(Nodes(), stream, EVERYTHING, caller=Caller(token))
    rights["other"] = Nothing()
    server.watches.permissions_changed()
    await server.until(lambda: not server.tasks)
    assert list(server.wire.failed) == [streams["other"].id]


@pytest.mark.parametrize("broken", ["_check", "_deliver", "invalidate", "_catch_up"])
async def test_bug_in_a_watch_ends_its_streams(broken, monkeypatch) -> None:
    monkeypatch.setattr(SharedWatch, broken, lambda *arguments: 1 / 0)
    server = Server()
    stream = server.wire.open()
    server.watches.subscribe(ListKeys(""), stream, EVERYTHING, caller=Caller("token"))
    await server.settled()
    server.watches.permissions_changed()
    server.do(SetKey(key="secret", value=b"1"))
    await server.until(lambda: server.wire.failed)
    assert server.wire.views[stream.id] == {}


async def test_subscribers_get_only_visible_changes() -> None:
    server = Server()
    chance = random.Random(5)
    queries = [KeyNames(""), ListKeys(""), Nodes(), ServiceNames(), Checks(), ServiceInstances("a-web")]
    rights = [EVERYTHING, Only("a"), Only("b"), Nothing()]
    asked = {server.watch(query, can): (query, can) for query in queries for can in rights}
    secret = "b-secret"
    for _ in range(400):
        service = chance.choice(["a-web", "b-web"])
        node = chance.choice(["a1", "a2", "b1"])
        check = {"id": "c", "name": "c", "status": chance.choice(["passing", "critical"]), "service_id": "w"}
        server.do(
            chance.choice(
                [
                    SetKey(chance.choice(["a/1", "a/2", secret]), b"%d" % chance.randrange(3)),
                    DeleteKey(chance.choice(["a/1", secret])),
                    # An instance that moves to another service becomes visible to some subscribers and invisible to
                    # others.
                    Register(node=node, address="10.0.0.1", service={"id": "w", "name": service}, checks=(check,)),
                    Deregister(node),
                ]
            )
        )
        if chance.random() < 0.3:
            await asyncio.sleep(0)
        if chance.random() < 0.05:
            query = chance.choice(queries)
            can = chance.choice(rights)
            asked[server.watch(query, can, once=chance.random() < 0.3)] = query, can
    await server.settled()
    for number, (query, can) in asked.items():
        if number in server.wire.streams and not server.wire.streams[number].cancelled:
            assert server.wire.views[number] == server.truth(query, can), (query, can)
        if can == Only("a"):
            assert secret not in server.wire.told[number]
        if can == Nothing():
            assert server.wire.views[number] == {}
            assert server.wire.chunks[number] == 1  # and when others see something happen, it sees nothing happen


async def test_equal_visible_changes_are_encoded_once() -> None:
    server = Server()
    for can in (Only("a"), Only("ab"), Only("b"), Only("c"), EVERYTHING):
        for _ in range(10):
            server.watch(KeyNames(""), can)
    await server.settled()
    packed = list[int]()
    (watch,) = server.watches._by_query.values()
    delta = watch._delta
    watch._delta = lambda *args, **how: (packed.append(1), delta(*args, **how))[1]  # type: ignore[method-assign,func-returns-value,assignment]
    server.do(SetKey("ab", b"1"))
    await server.settled()
    assert len(packed) == 1
    assert server.watches.counts["watch_deltas_sent"] == 30


async def test_long_responses_go_oldest_first_and_block_nothing(monkeypatch) -> None:
    server = Server()
    wires = [Wire() for _ in range(20)]
    monkeypatch.setattr(slices, "BUDGET_S", 0)  # one slice in a turn
    for i in range(SLICE_ROWS * 10):
        server.do(SetKey(f"k/{i}", b"0"))
    old = server.watch(ListKeys("k/"))
    await server.until(lambda: old in server.wire.done)
    for wire in wires:
        server.watches.subscribe(ListKeys("k/"), wire.open(), EVERYTHING)
    short = server.watch(GetKey("k/1"))
    server.do(SetKey("k/1", b"1"))

    truth = server.truth(ListKeys("k/"))
    await server.until(lambda: short in server.wire.done and server.wire.views[old] == truth)
    assert not wires[-1].done
    await server.until(lambda: wires[10].done)
    assert all(wire.done for wire in wires[:10])
    assert wires[-1].chunks[1] == 1
    await server.until(lambda: all(wire.views[1] == truth for wire in wires))


async def test_many_large_watches_do_not_starve_others(monkeypatch) -> None:
    server = Server()
    other = Wire()
    monkeypatch.setattr(slices, "BUDGET_S", 0)
    for i in range(SLICE_ROWS * 12):
        server.do(SetKey(f"large/{i}" if i % 6 else f"medium/{i}", b"0"))
    for end in range(1, 7):
        server.watch(ListKeys("large/"[:end]))
    server.watches.subscribe(ListKeys("medium/"), other.open(), EVERYTHING)

    await server.until(lambda: other.done)
    assert sum(watch._result.is_filled for watch in server.watches._by_query.values()) == 1
    await server.until(lambda: len(server.wire.done) == 6)


async def test_equal_offer_with_other_permissions_is_not_cached() -> None:
    server = Server()
    query = ListKeys("")
    for i in range(SLICE_ROWS * 2):
        server.do(SetKey(f"{'ab'[i % 2]}/{i}", b""))
    server.watch(query)
    for can in (EVERYTHING, Only("a"), Only("b"), Only("a")):
        stream = server.wire.open()
        offer = server.watches.answers.offered(bytes(200 * MARK_BYTES), "n1")
        server.watches.subscribe(query, stream, can, offer=offer)
        await server.until(lambda number=stream.id: number in server.wire.done)  # type: ignore[misc]
        assert server.wire.views[stream.id] == server.truth(query, can)


async def test_offer_bytes_are_limited_per_node() -> None:
    answers = Answers()
    marks = bytes(ROWS_MAX * MARK_BYTES)
    of_rogue = [answers.offered(marks, "rogue") for _ in range(200)]
    assert answers.offered(marks, "another") is not None
    assert of_rogue[0] is not None
    assert of_rogue[-1] is None
    del of_rogue
    assert answers.offered_bytes == 0
    assert answers.offered_by == {}


async def test_blocked_connection_holds_few_responses_and_blocks_no_other() -> None:
    server = Server()
    other = Wire()
    for i in range(SLICE_ROWS * (CREDIT_CHUNKS + 2)):
        server.do(SetKey(f"k/{i}", b"0"))
    server.wire.reads = False
    numbers = [server.watch(ListKeys("k/")) for _ in range(3 * LONG_AT_ONCE)]
    server.watches.subscribe(ListKeys("k/"), other.open(), EVERYTHING)

    await server.until(lambda: other.done)
    await server.settled()
    assert sorted(server.wire.chunks.values()) == [1] * 2 * LONG_AT_ONCE + [CREDIT_CHUNKS] * LONG_AT_ONCE
    for number in reversed(numbers[1:]):
        server.cancel(number)
    await server.until(lambda: len(server.tasks) == 1)


async def test_change_to_many_watches_is_spread_over_loop_iterations() -> None:
    server = Server()
    numbers = [server.watch(KeyNames("k" * i)) for i in range(400)]
    async with asyncio.timeout(30):
        while server.wire.done != set(numbers):
            await asyncio.sleep(0)
    had = sum(server.wire.chunks.values())
    server.do(SetKey("k" * 400, b"1"))
    turns = 0
    most = 0
    before = had
    while sum(server.wire.chunks.values()) < had + len(numbers):
        await asyncio.sleep(0)
        now = sum(server.wire.chunks.values())
        most = max(most, now - before)
        before = now
        turns = turns + 1
        assert turns < 100_000
    assert most < len(numbers) / 2
    assert [i for i, n in enumerate(numbers) if server.wire.views[n] != server.truth(KeyNames("k" * i))] == []


async def test_evaluation_stops_without_subscribers() -> None:
    server = Server()
    for i in range(SLICE_ROWS * 30):
        server.do(SetKey(f"k/{i}", b""))
    steps = 0
    evaluate = server.store.evaluate

    class Counted:
        def __init__(self, query: Any) -> None:
            self._inner = evaluate(query)
            self.view = self._inner.view
            self.watch_keys = self._inner.watch_keys
            self.index = self._inner.index
            self.done = False

        def step(self, rows: int) -> Any:
            nonlocal steps
            steps += 1
            time.sleep(TURN_BUDGET_S)  # use up the budget of this loop iteration
            return self._inner.step(rows)

    server.store.evaluate = Counted  # type: ignore[method-assign, assignment]
    number = server.watch(ListKeys("k/"))
    while steps < 2:
        await asyncio.sleep(0)
    server.cancel(number)
    await server.settled()
    assert not server.tasks
    assert steps < 15


@pytest.mark.parametrize("once", [False, True])
async def test_ended_stream_is_freed_without_the_cyclic_collector(once: bool) -> None:
    server = Server()
    for i in range(SLICE_ROWS * 2):
        server.do(SetKey(f"k/{i}", b""))

    def alive() -> int:
        return sum(type(each) in (ServedStream, SharedWatch) for each in gc.get_objects())

    gc.collect()
    gc.disable()
    try:
        before = alive()
        for i in range(6):
            number = server.watch(ListKeys("k/"), once=once)
            if i % 2:  # the others are given up before their first answer
                await server.settled()
            if number in server.wire.streams:
                server.cancel(number)
            async with asyncio.timeout(10):
                while server.tasks:
                    await asyncio.sleep(0)
        assert alive() == before
    finally:
        gc.enable()
