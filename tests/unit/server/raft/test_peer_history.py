"""Amnesia detection: a server that returns with less data than it had is ignored, and told so."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from rostra.server.raft.configuration import Member
from rostra.server.raft.log import RaftLog
from rostra.server.raft.peer_history import FILE_NAME, PeerHistory
from rostra.server.raft.persistence.disk import DirectoryDisk
from rostra.server.raft.persistence.journal_format import DamagedJournal
from tests.support.raft_peers import Machine, Peer, propose
from tests.support.waiting import eventually

MEMBERS = [Member(node, "127.0.0.1", 0, f"key-{node}", node) for node in ("a", "b", "c")]


def start_history(lineage: str, last_index: int = 10, starts: int = 0) -> dict[str, Any]:
    """Build the message in which a server lists its recent starts. Each letter of `lineage` is the ID of one start."""
    return {"starts": starts or len(lineage), "lineage": tuple(lineage), "last_index": last_index}


@pytest.fixture
async def machine() -> Any:
    machine = Machine()
    yield machine
    for raft in machine.logs:
        await raft.stop()


async def start(machine: Machine, directory: Path | None, **more: Any) -> RaftLog:
    return await machine.start(directory, members=MEMBERS, starts=1, lineage=("ours",), **more)


def test_peer_must_list_the_incarnation_that_was_seen() -> None:
    witness = PeerHistory(None)
    assert witness.problem("key", start_history("abc")) == ""
    assert witness.problem("key", start_history("abc")) == ""  # another connection
    assert "as number 3" in witness.problem("key", start_history("ab"))
    assert "as number 3" in witness.problem("key", start_history("abx"))
    assert "as number 3" in witness.problem("key", start_history("abxyz"))
    assert witness.problem("key", start_history("abcde")) == ""
    assert witness.problem("other", start_history("x")) == ""


def test_incarnation_too_old_to_be_listed_is_not_required() -> None:
    witness = PeerHistory(None)
    witness.problem("key", start_history("abc"))
    assert "as number 3" in witness.problem("key", start_history("xyz", starts=5))
    assert witness.problem("key", start_history("xyz", starts=6)) == ""


def test_log_shorter_than_its_acknowledgements_is_reported() -> None:
    witness = PeerHistory(None)
    witness.acknowledged("key", 20)
    witness.acknowledged("key", 15)
    assert "acknowledged entry 20" in witness.problem("key", start_history("a", 19))
    assert witness.problem("key", start_history("a", 20)) == ""


def test_removed_peer_is_forgotten_and_may_rejoin() -> None:
    witness = PeerHistory(None)
    witness.problem("key", start_history("abc"))
    witness.acknowledged("key", 20)
    witness.forget_all_but({"other"})
    assert witness.problem("key", start_history("x", 1)) == ""


def test_history_survives_a_restart(tmp_path: Path) -> None:
    disk = DirectoryDisk(tmp_path, inline=True)
    witness = PeerHistory(disk)
    witness.problem("key", start_history("a"))
    witness.problem("key", start_history("ab"))
    disk.close()
    disk = DirectoryDisk(tmp_path, inline=True)
    assert PeerHistory(disk).problem("key", start_history("ax")) == (
        "its data records 2 starts, but not the one seen here as number 2"
    )
    (tmp_path / FILE_NAME).write_text("{")
    assert PeerHistory(disk).problem("key", start_history("x")) == ""
    disk.close()


async def test_first_message_lists_own_incarnations(machine: Machine, tmp_path: Path) -> None:
    peer = Peer(await start(machine, tmp_path), "b")
    first = peer.heard[0]
    assert first["type"] == "lived"
    assert first["starts"] == 1
    assert first["lineage"] == ("ours",)


async def test_vote_of_a_peer_with_lost_data_is_ignored(machine: Machine) -> None:
    raft = await start(machine, None)  # a busy disk takes longer for its vote than an election may
    peer = Peer(raft, "b")
    peer.say(type="lived", **start_history("ab"))
    peer.hang_up()
    peer = Peer(raft, "b")
    peer.say(type="lived", **start_history("axyz"))
    said = await peer.hears("outlived")
    assert "as number 2" in said["reason"]
    asked = await peer.hears("pre_vote")
    peer.say(type="pre_vote_reply", term=asked["term"], current=asked["term"] - 1, granted=True)
    asks = await peer._hears(lambda message: message["type"] in ("pre_vote", "request_vote"))
    assert asks["type"] == "pre_vote"  # once more: nobody has granted the first
    other = Peer(raft, "c")
    other.say(type="lived", **start_history("a"))
    await other.votes()
    await eventually(lambda: raft.is_leader)


async def test_a_follower_that_comes_back_with_less_than_it_acknowledged_is_told_so(machine: Machine) -> None:
    raft = await start(machine, None)
    peer = Peer(raft, "b")
    peer.say(type="lived", **start_history("a", 1))
    await peer.votes()
    follows = asyncio.create_task(peer.follows())
    await propose(raft, b"write")
    follows.cancel()
    peer.hang_up()
    peer = Peer(raft, "b")
    peer.say(type="lived", **start_history("ab", 1))
    assert "acknowledged entry" in (await peer.hears("outlived"))["reason"]


async def test_lost_data_report_from_a_member_stops_the_server(machine: Machine, tmp_path: Path) -> None:
    ends: list[str] = []
    raft = await start(machine, tmp_path, on_log_lost=ends.append)
    peer = Peer(raft, "b")
    peer.say(type="outlived", reason="it has been seen in start 9 before")
    assert ends == ["b says: it has been seen in start 9 before"]
    assert not raft.is_leader


async def test_journal_shorter_than_its_recorded_position_is_refused(machine: Machine, tmp_path: Path) -> None:
    reached: list[tuple[int, int]] = []
    raft = await machine.start(tmp_path, on_position=reached.append)
    await propose(raft, b"write")
    await raft.stop()
    raft = await machine.start(tmp_path, reached=reached[-1])
    await raft.stop()
    with pytest.raises(DamagedJournal, match="older copy"):
        await machine.start(tmp_path, reached=(reached[-1][0], reached[-1][1] + 1000))
    with pytest.raises(DamagedJournal, match="older copy"):
        await machine.start(tmp_path / "empty", reached=reached[-1])


async def test_journal_position_is_reported_periodically(
    machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rostra.server.raft.persistence.storage.POSITION_EVERY_S", 0.01)
    reached: list[tuple[int, int]] = []
    raft = await machine.start(tmp_path, on_position=reached.append)
    await propose(raft, b"write")
    await eventually(lambda: reached and reached[-1] == raft.position)
    assert sorted(set(reached)) == reached
