"""RaftLog alone, and with scripted peers."""

import asyncio
import io
import os
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from rostra.server.raft import driver, pysyncobj_adapter, stalls
from rostra.server.raft.leadership_transfer import choose_transferee
from rostra.server.raft.log import RaftLog
from rostra.server.raft.pysyncobj_adapter import Timing
from rostra.wire.errors import Internal, NoLeader, RostraError, Timeout, TooLarge
from tests.support.raft_peers import STEADY, TIMING, Machine, Peer, propose
from tests.support.raft_state import Applying
from tests.support.waiting import eventually


@pytest.fixture
async def machine() -> Any:
    machine = Machine()
    yield machine
    for raft in machine.logs:
        await raft.stop()


# -- alone ----------------------------------------------------------------------------------------------------------


async def test_a_server_alone_leads_at_once_and_applies_what_is_proposed(machine: Machine, tmp_path: Path) -> None:
    raft = await machine.start(tmp_path)
    assert raft.is_leader
    assert raft.leader_id == "a"
    assert machine.roles == [(True, "a", 1)]
    assert await asyncio.gather(*(propose(raft, b"%d" % number) for number in range(2000))) == list(range(1, 2001))
    assert machine.applied == [b"%d" % number for number in range(2000)]
    assert raft.lease_valid()
    index = await raft.read_index()
    assert raft.applied_index >= index
    assert raft.metrics()["proposals"] == 2000


async def test_a_restart_applies_everything_again_in_the_same_order(machine: Machine, tmp_path: Path) -> None:
    raft = await machine.start(tmp_path)
    await asyncio.gather(*(propose(raft, b"%d" % number) for number in range(3000)))
    await raft.stop()
    again = Machine()
    raft = await again.start(tmp_path)
    await raft.read_index()
    assert again.applied == machine.applied
    assert raft.term == 2
    await raft.stop()


async def test_without_a_directory_it_works_and_forgets(machine: Machine) -> None:
    raft = await machine.start(None)
    assert await propose(raft, b"x") == 1
    assert (await Machine().start(None)).applied_index <= 2


async def test_without_a_directory_a_write_waits_for_no_timer(machine: Machine) -> None:
    raft = await machine.start(None)
    await raft.read_index()
    for _ in range(5):
        write = asyncio.ensure_future(propose(raft, b"x"))
        for _ in range(20):
            await asyncio.sleep(0)
        assert write.done()


async def test_a_result_is_given_only_when_the_disk_has_the_entry(machine: Machine, tmp_path: Path) -> None:
    raft = await machine.start(tmp_path)
    writer: Any = raft._journal._writer
    write = writer.write
    written: list[bytes] = []

    def slow(offset: int, data: bytes) -> None:
        time.sleep(0.05)
        write(offset, data)
        written.append(data)

    writer.write = slow
    await propose(raft, b"precious")
    assert any(b"precious" in data for data in written)


async def test_a_slow_apply_is_cut_into_turns(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rostra.server.raft.applying.APPLY_TURN_S", -1.0)  # each slice takes longer than a turn may
    slices = 0

    def apply(entries: Sequence[bytes]) -> list[Any]:
        nonlocal slices
        slices += 1
        return machine.apply(entries)

    raft = await machine.start(None, state=Applying(apply))
    results = asyncio.gather(*(propose(raft, b"%d" % number) for number in range(500)))
    most = 0
    while not results.done():
        before = slices
        await asyncio.sleep(0)
        most = max(most, slices - before)
    assert await results == list(range(1, 501))
    assert slices == 125
    assert most == 1, "of one turn of the loop, however many timers were due in it"


async def test_half_applied_proposal_is_resumed_first(machine: Machine) -> None:
    parts: dict[bytes, int] = {}

    def apply(entries: Sequence[bytes]) -> list[Any]:
        results: list[Any] = []
        for entry in entries:
            parts[entry] = parts.get(entry, 0) + 1
            if parts[entry] < 3:
                break
            results += machine.apply([entry])
        return results

    raft = await machine.start(None, state=Applying(apply))
    entries = [b"%d" % number for number in range(40)]
    async with asyncio.timeout(10):
        assert await asyncio.gather(*map(partial(propose, raft), entries)) == list(range(1, 41))
    assert machine.applied == entries
    assert set(parts.values()) == {3}


async def test_an_exception_in_apply_stops_the_process(machine: Machine) -> None:
    def apply(entries: Sequence[bytes]) -> list[Any]:
        raise MemoryError("no room")

    raft = await machine.start(None, state=Applying(apply))
    future = propose(raft, b"x")
    assert await eventually(lambda: machine.stops) == ["MemoryError: no room"]
    assert not future.done()
    with pytest.raises(NoLeader):
        await propose(raft, b"y")


async def test_a_failed_disk_stops_the_process_and_nothing_is_acknowledged(
    machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    raft = await machine.start(tmp_path)

    def no_space(fd: int, data: bytes, offset: int) -> int:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "pwrite", no_space)
    future = propose(raft, b"x")
    await eventually(lambda: machine.stops or future.done())
    assert len(machine.stops) == 1
    assert "journal-00000001 cannot be written: OSError: [Errno 28] No space left on device" in machine.stops[0]
    assert not future.done()
    assert machine.applied == []


async def test_an_entry_that_is_too_large_is_refused(machine: Machine) -> None:
    raft = await machine.start(None)
    with pytest.raises(TooLarge):
        await propose(raft, bytes(3 << 20))
    assert await propose(raft, bytes(1 << 20)) == 1


async def test_another_version_of_the_library_is_refused(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pysyncobj_adapter, "LIBRARY_SHA256", "0" * 64)
    with pytest.raises(Internal, match=r"pysyncobj==0\.3\.17"):
        await machine.start(None)


# -- among peers ----------------------------------------------------------------------------------------------------


async def test_a_server_without_a_leader_refuses_writes_and_reads(machine: Machine, tmp_path: Path) -> None:
    raft = await machine.start(tmp_path, ["b", "c"])
    assert raft.is_leader is False
    assert raft.leader_id is None
    assert raft.lease_valid() is False
    with pytest.raises(NoLeader):
        await propose(raft, b"x")
    with pytest.raises(NoLeader):
        await raft.read_index()
    with pytest.raises(Timeout):
        await raft.wait_applied(5, 0.01)


async def test_a_new_leader_reads_nothing_before_its_first_entry_is_committed(machine: Machine, tmp_path: Path) -> None:
    raft = await machine.start(tmp_path, ["b", "c"], timing=STEADY)
    peer = Peer(raft, "b")
    await peer.votes()
    append = await peer.hears("append_entries")
    assert raft.is_leader
    read = asyncio.ensure_future(raft.read_index())
    peer.say(type="next_node_idx", term=1, r=append["r"], next_node_idx=1, reset=False, success=False)
    later = await peer.hears("append_entries")
    peer.say(type="next_node_idx", term=1, r=later["r"], next_node_idx=1, reset=False, success=False)
    await asyncio.sleep(0.01)
    assert not read.done()
    assert not raft.lease_valid()
    following = asyncio.ensure_future(peer.follows())
    peer.answers({**append, "entries": [(b"\1", 2, 1)]})
    assert await read == 2
    assert raft.lease_valid()
    following.cancel()


async def test_a_read_is_answered_by_a_round_that_began_after_it(machine: Machine, tmp_path: Path) -> None:
    raft = await machine.start(tmp_path, ["b", "c"], timing=STEADY)
    peer = Peer(raft, "b")
    await peer.votes()
    peer.answers(await peer.hears("append_entries"))
    await eventually(lambda: raft.applied_index == 2)
    peer.heard.clear()
    old = await peer.hears("append_entries")
    read = asyncio.ensure_future(raft.read_index())
    new = await peer.hears("append_entries")
    peer.answers(old)
    await asyncio.sleep(0.01)
    assert not read.done()
    peer.answers(new)
    assert await read == 2


async def test_votes_wait_for_the_disk(machine: Machine, tmp_path: Path) -> None:
    raft = await machine.start(tmp_path, ["b", "c"])
    peer = Peer(raft, "b")
    await peer.hears("pre_vote")  # until then it would vote for nobody
    release = asyncio.Event()
    hang(raft, release)
    peer.say(type="request_vote", transfer=False, term=7, last_log_index=1, last_log_term=0)
    await asyncio.sleep(0.05)
    assert all(message["type"] in ("pre_vote", "ping") for message in peer.heard)
    release.set()
    assert (await peer.hears("response_vote"))["term"] == 7


async def test_a_follower_answers_heartbeats_while_its_disk_is_slow(machine: Machine, tmp_path: Path) -> None:
    raft = await machine.start(tmp_path, ["b", "c"])
    peer = Peer(raft, "b")
    release = asyncio.Event()
    hang(raft, release)
    append = {"type": "append_entries", "term": 3, "commit_index": 1, "prevLogIdx": 1, "prevLogTerm": 0}
    peer.say(**append, r=1, entries=[(b"\0\x91\xc4\x01x", 2, 3)])
    peer.say(**{**append, "prevLogIdx": 2, "prevLogTerm": 3}, r=2, entries=[])
    heard = await peer.hears("next_node_idx")
    assert heard["r"] == 2
    assert heard["success"] is False
    assert heard["next_node_idx"] == 1
    release.set()
    heard = await peer.hears("next_node_idx", r=1)
    assert heard["success"] is True
    assert heard["next_node_idx"] == 3


async def test_a_follower_writes_before_it_applies_and_still_applies_when_appends_never_end(
    machine: Machine, tmp_path: Path
) -> None:
    raft = await machine.start(tmp_path, ["b", "c"])
    peer = Peer(raft, "b")
    start_sync = raft._journal.start_sync
    applied_when_written = {}

    def watched() -> bool:  # on the loop: the thread that writes may get its turn much later
        if is_begun := start_sync():
            applied_when_written[raft._journal.last_index] = len(machine.applied)
        return is_begun

    raft._journal.start_sync = watched  # type: ignore[method-assign]
    for index in range(2, 22):  # each tells that the one before is committed
        about = {"prevLogIdx": index - 1, "prevLogTerm": 3 if index > 2 else 0, "commit_index": index - 1}
        peer.say(type="append_entries", term=3, r=index, entries=[(b"\0\x91\xc4\x01x", index, 3)], **about)
        await peer.hears("next_node_idx", r=index, success=True)
    # Each entry lets index - 2 be applied. A turn of a timer may come between, so the disk is not first every time.
    assert sum(applied_when_written[index] < index - 2 for index in range(3, 22)) >= 5
    assert applied_when_written[21] >= 10


async def test_a_follower_whose_disk_is_slow_applies_without_it(machine: Machine, tmp_path: Path) -> None:
    rarely = Timing(heartbeat_s=300.0, election_min_s=1000.0, election_max_s=2000.0)  # nothing else gives it a turn
    raft = await machine.start(tmp_path, ["b", "c"], timing=rarely)
    peer = Peer(raft, "b")
    release = asyncio.Event()
    about = {"type": "append_entries", "term": 3}
    peer.say(**about, r=1, prevLogIdx=1, prevLogTerm=0, entries=[(b"\0\x91\xc4\x01x", 2, 3)], commit_index=1)
    await peer.hears("next_node_idx", success=True)
    await eventually(lambda: not raft._driver._disk_first and not raft._turns.is_scheduled)  # the next turn writes
    hang(raft, release)
    try:
        peer.say(**about, r=2, prevLogIdx=2, prevLogTerm=3, entries=[(b"\0\x91\xc4\x01y", 3, 3)], commit_index=2)
        await eventually(lambda: machine.applied == [b"x"])
        assert not raft._journal.is_durable
    finally:
        release.set()


async def test_announce_commit_sends_the_commit_index_at_once(
    machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(driver, "COMMIT_NOTICE_S", 30.0)
    raft = await machine.start(tmp_path, ["b", "c"], timing=STEADY)
    peer = Peer(raft, "b")
    await peer.votes()
    peer.answers(await peer.hears("append_entries"))
    write = propose(raft, b"x")
    entries = await peer.hears_entries()
    peer.heard.clear()
    peer.answers(entries)
    assert await write == 1
    raft.announce_commit()  # a no-op if a heartbeat in the turn of the commit has already announced it
    announced = [message["commit_index"] for message in peer.heard]  # a heartbeat may precede the commit
    assert [index for index in announced if index >= raft.commit_index] == [raft.commit_index]


async def test_leader_change_makes_writes_in_flight_unknown(machine: Machine, tmp_path: Path) -> None:
    raft = await machine.start(tmp_path, ["b", "c"], timing=STEADY)
    peer = Peer(raft, "b")
    await peer.votes()
    peer.answers(await peer.hears("append_entries"))
    await eventually(lambda: raft.applied_index == 2)
    on_its_way = propose(raft, b"first")
    await eventually(lambda: raft._journal.last_index == 3)
    not_yet = propose(raft, b"second")
    read = asyncio.ensure_future(raft.read_index())
    await asyncio.sleep(0)
    other = Peer(raft, "c")
    other.say(type="append_entries", term=5, commit_index=1, prevLogIdx=1, prevLogTerm=0, r=1, entries=[])
    outcomes = await asyncio.gather(on_its_way, not_yet, read, return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [Timeout, NoLeader, NoLeader]
    assert raft.is_leader is False
    assert raft.leader_id == "c"
    assert raft.term == 5
    assert raft.lease_valid() is False
    await eventually(lambda: machine.roles[-1] == (False, "c", 5))


async def test_a_leader_that_hears_nobody_steps_down(machine: Machine, tmp_path: Path) -> None:
    raft = await machine.start(tmp_path, ["b", "c"], timing=STEADY)
    peer = Peer(raft, "b")
    await peer.votes()
    peer.answers(await peer.hears("append_entries"))
    write = propose(raft, b"lost?")
    async with asyncio.timeout(30):
        with pytest.raises(Timeout):
            await write
    assert not raft.is_leader
    assert raft.term == 1


async def test_a_leader_whose_disk_hangs_lets_another_one_lead(
    machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stalls, "HUNG_DISK_S", 0.3)
    raft = await machine.start(tmp_path, ["b", "c"], timing=STEADY)
    peer = Peer(raft, "b")
    await peer.votes()
    following = asyncio.ensure_future(peer.follows())
    assert await propose(raft, b"before") == 1
    release = asyncio.Event()
    hang(raft, release)
    try:
        async with asyncio.timeout(10):
            with pytest.raises(Timeout, match="may or may not"):
                await propose(raft, b"held by the disk")
        assert raft.is_leader is False
        assert raft.term == 1
        following.cancel()
        peer.heard.clear()
        await eventually(lambda: raft._syncobj.campaigns_in() < -STEADY.election_min_s / 2)  # its turn is long past
        assert not [message for message in peer.heard if message["type"] in ("pre_vote", "request_vote")]
    finally:
        release.set()
    await peer.votes()  # with its disk back it campaigns again, since no other server has
    await peer.hears_entries()
    assert raft.is_leader is True
    assert raft.term == 2


async def test_write_times_name_the_followers_that_were_faster(machine: Machine, tmp_path: Path) -> None:
    raft = await machine.start(tmp_path, ["b", "c"], timing=STEADY)
    peer = Peer(raft, "b")
    await peer.votes()
    following = asyncio.ensure_future(peer.follows())
    await propose(raft, b"not timed")
    assert raft.take_write_times() is None
    release = asyncio.Event()
    hang(raft, release)
    write = propose(raft, b"timed")
    await eventually(lambda: raft._replication.followers["b"].held)
    release.set()
    await write
    times = raft.take_write_times()
    assert times is not None
    assert list(times.followers_s) == ["b"]
    assert times.followers_s["b"] < times.own_s
    following.cancel()


async def test_transfer_waits_for_the_leaders_slow_disk(machine: Machine, tmp_path: Path) -> None:
    raft = await machine.start(tmp_path, ["b", "c"], timing=STEADY)
    peer = Peer(raft, "b")
    await peer.votes()
    following = asyncio.ensure_future(peer.follows())
    await propose(raft, b"before")
    release = asyncio.Event()
    hang(raft, release)
    propose(raft, b"slow")
    await eventually(lambda: raft._replication.followers["b"].held)
    asyncio.get_running_loop().call_later(2 * STEADY.election_max_s + 0.1, release.set)
    transfer = asyncio.ensure_future(raft.transfer())
    await eventually(lambda: raft.metrics()["transfers"] or transfer.done())
    assert raft.metrics()["transfers"] == 1
    transfer.cancel()
    following.cancel()


async def test_recovering_server_tells_each_peer_and_leads_if_nobody_else_does(machine: Machine) -> None:
    raft = await machine.start(None, ["b", "c"])
    connected = Peer(raft, "b")
    raft.recover_for(600)
    assert 0 < (await connected.hears("recovering"))["for_ms"] <= 600_000
    assert (await Peer(raft, "c").hears("recovering"))["for_ms"] > 0
    await connected.votes()
    await connected.hears_entries()
    assert raft.is_leader


async def test_recovering_server_is_the_last_choice_for_a_transfer(machine: Machine) -> None:
    raft = await machine.start(None, ["b", "c"], timing=STEADY)
    recovering = Peer(raft, "b")
    other = Peer(raft, "c")
    await recovering.votes()
    following = asyncio.ensure_future(recovering.follows())
    await propose(raft, b"only b has it")
    recovering.say(type="recovering", for_ms=600_000)
    assert choose_transferee(raft.peers(), "") == "c"
    assert choose_transferee(raft.peers(), "b") == "b"
    other.hang_up()
    assert choose_transferee(raft.peers(), "") == "b"
    following.cancel()


async def test_lag_in_time_grows_only_for_the_follower_that_lacks_an_entry(machine: Machine, tmp_path: Path) -> None:
    raft = await machine.start(tmp_path, ["b", "c"], timing=STEADY)
    peer = Peer(raft, "b")
    await peer.votes()
    following = asyncio.ensure_future(peer.follows())
    await propose(raft, b"one")
    await eventually(lambda: raft.peers()[1].lag_s > 0.2)
    assert raft.peers()[0].lag_s == 0
    following.cancel()


async def test_stalled_follower_logs_once_and_forgets_a_lost_leader(
    machine: Machine, tmp_path: Path, told: io.StringIO, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stalls, "HUNG_DISK_S", 0.05)
    raft = await machine.start(tmp_path, ["b", "c"])
    peer = Peer(raft, "b")
    release = asyncio.Event()
    hang(raft, release)
    said = {"prevLogIdx": 1, "prevLogTerm": 0, "entries": [(b"\0\x91\xc4\x01x", 2, 3)], "commit_index": 1}
    try:
        peer.say(type="append_entries", term=3, r=1, **said)
        assert raft.leader_id == "b"
        await eventually(lambda: raft._elections.disk_hangs)
        peer.heard.clear()
        await eventually(lambda: raft.leader_id is None)
        assert not [message for message in peer.heard if message["type"] in ("pre_vote", "request_vote")]
    finally:
        release.set()
    await peer.hears("pre_vote")
    lines = [line.split("raft: ")[1] for line in told.getvalue().splitlines() if "log's disk" in line]
    assert [line.partition(":")[0] for line in lines] == [
        "the Raft log's disk is stalled",
        "the Raft log's disk responds again",
    ]


async def test_process_pause_is_not_a_disk_stall(machine: Machine, tmp_path: Path) -> None:
    raft = await machine.start(tmp_path, ["b", "c"])
    moved = raft._stalls._disk_moved_s
    raft._stalls._stood_still = False
    raft._stalls._looked_s = raft._stalls._looked_s - 5.0
    assert raft._stalls.was_paused()
    assert 5.0 <= raft._stalls._disk_moved_s - moved < 6.0, "what it stood still before the pause still counts"


def hang(raft: RaftLog, release: asyncio.Event) -> None:
    """Block the server's disk writes until `release`."""
    writer: Any = raft._journal._writer
    loop = asyncio.get_running_loop()
    write = writer.write

    def hanging(offset: int, data: bytes) -> None:
        asyncio.run_coroutine_threadsafe(release.wait(), loop).result(timeout=30)
        write(offset, data)

    writer.write = hanging


async def test_a_disk_that_is_at_its_first_write_does_not_hang(
    machine: Machine, tmp_path: Path, told: io.StringIO
) -> None:
    raft = await machine.start(tmp_path, ["b", "c"])
    release = asyncio.Event()
    hang(raft, release)
    peer = Peer(raft, "b")
    peer.say(type="append_entries", term=3, commit_index=1, prevLogIdx=1, prevLogTerm=0, r=1, entries=[])
    try:
        for _ in range(5):
            await asyncio.sleep(0.01)
            raft._driver._watch_disk()
            assert not raft._elections.disk_hangs
    finally:
        release.set()
    assert "stalled" not in told.getvalue()


async def test_server_makes_progress_when_every_turn_is_slow(machine: Machine, tmp_path: Path) -> None:
    class Dragging:
        """A loop whose clock advances by more than a process pause at every reading."""

        def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
            self.loop = loop
            self.dragged_s = 0.0

        def time(self) -> float:
            self.dragged_s += 2 * TIMING.election_min_s
            return self.loop.time() + self.dragged_s

        def __getattr__(self, name: str) -> Any:
            return getattr(self.loop, name)

    raft = await machine.start(tmp_path)
    raft._stalls._loop = Dragging(raft._driver._loop)  # type: ignore[assignment]
    async with asyncio.timeout(30):
        assert await propose(raft, b"x") == 1


async def test_journal_exists_before_the_first_message(tmp_path: Path) -> None:
    machine = Machine()
    found: list[tuple[list[str], bool]] = []

    def opened() -> None:
        found.append((sorted(path.name for path in tmp_path.iterdir()), bool(machine.roles)))

    raft = await machine.start(tmp_path, on_opened=opened)
    await raft.stop()
    assert [(any(name.startswith("journal") for name in names), spoke) for names, spoke in found] == [(True, False)]


async def test_lease_expires_before_the_leader_steps_down(machine: Machine, tmp_path: Path) -> None:
    raft = await machine.start(tmp_path, ["b", "c"], timing=STEADY)
    peer = Peer(raft, "b")
    await peer.votes()
    peer.answers(await peer.hears("append_entries"))
    async with asyncio.timeout(30):
        while not raft.lease_valid():
            await asyncio.sleep(0.001)
        while raft.lease_valid():
            await asyncio.sleep(0.001)
    assert raft.is_leader


async def test_a_new_connection_replaces_the_old_one(machine: Machine, tmp_path: Path) -> None:
    raft = await machine.start(tmp_path, ["b", "c"], timing=STEADY)
    old = Peer(raft, "b")
    new = Peer(raft, "b")
    assert old.open is False
    assert new.open is True
    await new.votes()
    assert raft.is_leader
    assert not [message for message in old.heard if message["type"] == "append_entries"]


async def test_connections_from_non_members_and_lower_ids_are_refused(machine: Machine, tmp_path: Path) -> None:
    raft = await machine.start(tmp_path, ["b", "c"])
    assert not Peer(raft, "x").open


async def test_a_bad_message_closes_the_link_and_nothing_else(machine: Machine, tmp_path: Path) -> None:
    raft = await machine.start(tmp_path, ["b", "c"], timing=STEADY)
    peer = Peer(raft, "b")
    assert peer.on_frame is not None
    peer.on_frame(b"\x80\x04\x95garbage")
    assert not peer.open
    assert machine.stops == []
    await Peer(raft, "b").votes()


async def test_a_silent_link_is_dropped(machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    raft = await machine.start(tmp_path, ["b", "c"])
    raft._links._silent_after_s = 0.2
    peer = Peer(raft, "b")
    await peer.hears("ping")
    async with asyncio.timeout(30):
        while peer.open:
            await asyncio.sleep(0.01)


async def test_stop_fails_all_waiters(machine: Machine, tmp_path: Path) -> None:
    raft = await machine.start(tmp_path, ["b", "c"], timing=STEADY)
    peer = Peer(raft, "b")
    await peer.votes()
    peer.answers(await peer.hears("append_entries"))
    await eventually(lambda: raft.applied_index == 2)
    futures = [propose(raft, b"x"), asyncio.ensure_future(raft.read_index())]
    futures.append(asyncio.ensure_future(raft.wait_applied(99, 30)))
    await asyncio.sleep(0.01)
    await raft.stop()
    outcomes = await asyncio.gather(*futures, return_exceptions=True)
    assert all(isinstance(outcome, RostraError) for outcome in outcomes)
