"""Archiving, sealing, reading and verifying the audit log, with a real journal."""

import json
from collections.abc import Callable
from pathlib import Path

import msgpack
import pytest

from rostra.runtime.observability import conditions
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.secret import generate_secret
from rostra.server.audit import trail as trail_module
from rostra.server.audit.read import Query, chained, check_lines, found, is_signed_by, signer, verified
from rostra.server.audit.trail import Trail
from rostra.server.raft.persistence.disk import DirectoryDisk
from rostra.server.raft.persistence.journal import Journal
from rostra.server.state.access.acl import BeginAcls
from rostra.server.state.engine.entry import decode_entry
from rostra.server.state.engine.outcomes import OUTCOMES_LEVEL, Outcomes
from rostra.server.state.key_value.kv import DeleteTree, SetKey
from rostra.server.state.key_value.txn import transact
from tests.support.entries import encode_entry

SEGMENT_BYTES = 4096


def note_of(index):
    outcomes = Outcomes()
    outcomes.codes.append(index % 3)
    return outcomes.take(OUTCOMES_LEVEL)


class Written:
    """A server's directory with a log of `count` writes, of which the journal has deleted what it could."""

    def __init__(self, directory: Path, count: int = 200, noted=lambda index: ()) -> None:
        self.directory = directory
        NodeIdentity.open(directory, "s1", [generate_secret()])
        self.trail = Trail(directory / "server" / "audit", lambda data: signer(directory)(data), lambda: 1.8e9)
        (directory / "server").mkdir()
        disk = DirectoryDisk(directory / "server" / "raft", inline=True, retire=self.trail.retire)
        journal = Journal.open(
            disk, cluster_id="c", node_id="n", segment_bytes=SEGMENT_BYTES, allocate_bytes=SEGMENT_BYTES
        )
        for index in range(2, count + 2):
            entry = encode_entry(SetKey(f"k/{index}", b"hidden"), cluster_id="c", at_ms=index, actor=f"who-{index % 3}")
            journal.add(b"\0" + msgpack.packb([entry]), index, 1)
            journal.setRaftCommitIndex(index)
            for applied in noted(index):
                journal.annotate(applied, note_of(applied))
            journal.onOneSecondTimer()
            journal.start_sync()
        journal.deleteEntriesTo(count - 10)
        journal.set_base(count - 10)
        journal.start_sync()
        journal.close()
        disk.close()
        self.committed = count + 1

    def restart(self) -> None:
        Trail(self.directory / "server" / "audit", signer(self.directory), lambda: 1.9e9).seal()

    def ask(self, **asked: object) -> list[dict[str, object]]:
        return list(found(Query(str(self.directory), self.committed, **asked)))  # type: ignore[arg-type]

    def is_ours(self) -> Callable[[bytes, bytes], bool]:
        from base64 import b64encode

        certificate = (self.directory / "tls" / "node.pem").read_text()
        return lambda signature, data: is_signed_by(certificate, b64encode(signature).decode(), data.decode())

    def states(self) -> list[str]:
        return [str(line["State"]) for line in verified(self.directory, self.is_ours())]


@pytest.fixture
def written(tmp_path: Path) -> Written:
    return Written(tmp_path)


def test_segments_that_the_journal_discards_stay_readable(written: Written) -> None:
    kept = list((written.directory / "server" / "audit").glob("journal-*"))
    assert len(kept) > 2
    lines = written.ask()
    assert [line["On"] for line in lines] == [[f"key=k/{index}"] for index in range(2, 202)]
    assert "hidden" not in json.dumps(lines)
    assert [line["On"] for line in written.ask(limit=3)] == [["key=k/199"], ["key=k/200"], ["key=k/201"]]
    assert len(written.ask(actor="who-1")) == 66
    assert [line["Index"] for line in written.ask(name="k/150", limit=5)] == [150]


def test_entries_without_a_note_have_an_unknown_outcome(written):
    assert {line["Outcome"] for line in written.ask()} == {"unknown"}
    assert Outcomes().take(OUTCOMES_LEVEL - 1) == b""


def test_outcomes_are_found_in_later_segments_after_a_replay_and_before_they_are_written(tmp_path):
    def noted(index):
        if index == 150:  # a crash has lost the notes from 100 on, and the start repeats those from 60 on
            return range(60, 151)
        return () if 100 <= index < 150 or index > 195 else (index,)

    written = Written(tmp_path, noted=noted)
    unwritten = [(index, note_of(index).hex()) for index in range(190, 201)]

    outcomes = [line["Outcome"] for line in written.ask(unwritten=unwritten)]

    assert outcomes == [*(("applied", "refused", "without effect")[index % 3] for index in range(2, 201)), "unknown"]
    assert [line["Index"] for line in written.ask(outcome="refused", limit=2)] == [190, 193]


def test_a_note_causes_no_sync_and_no_wait_and_is_written_at_the_close(tmp_path):
    (tmp_path / "server").mkdir()
    disk = DirectoryDisk(tmp_path / "server" / "raft", inline=True)
    journal = Journal.open(disk, cluster_id="c", node_id="n")
    journal.add(b"\0" + msgpack.packb([encode_entry(SetKey("k", b""), cluster_id="c")]), 2, 1)
    journal.setRaftCommitIndex(2)
    journal.start_sync()

    journal.annotate(2, note_of(3))

    assert journal.is_durable
    assert not journal.start_sync()
    assert journal.unwritten_notes == [(2, note_of(3))]
    journal.close()
    Journal.open(disk, cluster_id="c", node_id="n").close()
    disk.close()
    assert [line["Outcome"] for line in found(Query(str(tmp_path), 2))] == ["applied"]


def test_a_changed_byte_is_found_and_named(written: Written) -> None:
    assert written.trail.seal() > 2
    assert written.trail.seal() == 0
    assert set(written.states()) == {"whole"}
    audit = written.directory / "server" / "audit"
    segment = sorted(audit.glob("journal-*"))[1]
    data = bytearray(segment.read_bytes())
    data[1500] ^= 1
    segment.write_bytes(data)
    lines = list(verified(written.directory, written.is_ours()))
    (wrong,) = [line for line in lines if line["State"] == "changed"]
    assert wrong["Segment"] == segment.name
    assert "is damaged at byte" in str(wrong["Problem"])
    data[1500] ^= 1
    segment.write_bytes(data)
    chain = audit / "chain"
    text = chain.read_text()
    chain.write_text(text.replace('"sha256": "', '"sha256": "0', 1))
    assert written.states()[0] == "changed"
    chain.write_text(text.split("\n", 1)[1])  # the first line is gone
    assert written.states()[0] == "changed"


def test_oldest_segments_are_deleted_at_the_limit(written: Written, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trail_module, "BYTES_MAX", 2 * SEGMENT_BYTES)
    count = written.trail.seal()
    states = written.states()
    assert len(states) == count
    assert states[0] == "no longer kept"
    assert states[-1] == "whole"


def test_saved_output_can_be_verified_offline(written: Written) -> None:
    certificate = (written.directory / "tls" / "node.pem").read_text()
    lines = list(chained(written.ask(limit=20), signer(written.directory), certificate))
    assert check_lines(lines) == (20, certificate)
    for number in (0, 7, 19):
        line = lines[number]
        changed = [*lines[:number], line.replace(b"k/", b"K/"), *lines[number + 1 :]]
        with pytest.raises(ValueError, match=f"line {number + 1}: it was changed"):
            check_lines(changed)
        with pytest.raises(ValueError, match="a line before it is missing"):
            check_lines([*lines[:number], *lines[number + 1 :]])
    with pytest.raises(ValueError, match="the signed end is missing"):
        check_lines(lines[:-1])
    other = Written(written.directory / "other", 1)
    forged = list(chained(written.ask(limit=20), signer(other.directory), certificate))
    with pytest.raises(ValueError, match="it is not signed by the server"):
        check_lines(forged)


def test_archive_failure_does_not_stop_the_raft_log(tmp_path: Path) -> None:
    (tmp_path / "audit").write_text("in the way")
    segment = tmp_path / "journal-00000001"
    segment.write_bytes(b"x")
    Trail(tmp_path / "audit", lambda data: data, lambda: 0.0).retire(segment)
    assert not segment.exists()
    Trail(tmp_path / "audit", lambda data: data, lambda: 0.0).retire(segment)  # it is gone already


def test_search_takes_a_time_range(written: Written) -> None:
    assert [line["Index"] for line in written.ask(since_ms=20, until_ms=22)] == [20, 21, 22]
    assert [line["Index"] for line in written.ask(until_ms=22, limit=1)] == [22]


@pytest.mark.parametrize(
    ("command", "name", "shown"),
    [
        (DeleteTree("app/prod"), "key=app/prod/db", "prefix=app/prod"),
        (DeleteTree("app/prod"), "app/prod/db", "prefix=app/prod"),
        (DeleteTree("app/prod"), "key=app/", "prefix=app/prod"),
        (DeleteTree("app/prod"), "key=app/test", None),
        (DeleteTree(""), "key=app", "prefix="),
        (DeleteTree(""), "node=app", None),
        (SetKey("a" * 300, b""), "key=" + "a" * 300, "key=" + "a" * 200),
        (transact([*[SetKey("x", b"")] * 9, DeleteTree("app/")]), "key=app/db", "kv.delete-tree: prefix=app/"),
        (transact([*[SetKey("x", b"")] * 9, SetKey("app/db", b"")]), "/db", "kv.set: key=app/db"),
    ],
)
def test_search_for_a_key_finds_every_command_that_covers_it(command: object, name: str, shown: str | None) -> None:
    line = Query("", 0, name=name).select(1, decode_entry(encode_entry(command, cluster_id="c")))
    assert (line and line["On"][-1]) == shown


def test_the_acl_hash_key_can_be_neither_seen_nor_searched_for() -> None:
    entry = decode_entry(encode_entry(BeginAcls("ab" * 32), cluster_id="c"))
    assert Query("", 0).select(1, entry)["On"] == []
    assert Query("", 0, name="key=ab").select(1, entry) is None


def test_a_deleted_segment_is_found_unless_it_was_the_oldest(written: Written) -> None:
    written.trail.seal()
    sorted((written.directory / "server" / "audit").glob("journal-*"))[1].unlink()
    assert written.states()[:3] == ["whole", "changed", "whole"]


def test_unfinished_last_line_is_repaired_and_the_repair_stays_visible(written: Written) -> None:
    written.trail.seal()
    chain = written.directory / "server" / "audit" / "chain"
    chain.write_bytes(chain.read_bytes()[:-100])
    assert written.states()[-2:] == ["unfinished", "not sealed yet"]

    assert written.trail.seal() == 1
    assert written.trail.seal() == 0
    assert written.states()[-3:] == ["whole", "repaired", "signed after a repair"]
    assert chain.with_suffix(".damaged").exists()


@pytest.mark.parametrize(
    "damage",
    [
        lambda data: data[:-100],
        lambda data: data[:-100] + b"\n",
        lambda data: data[: data.rindex(b"{")],
        lambda data: b"",
        lambda data: b"[]\n",
        lambda data: b"\xff",
    ],
)
def test_repair_of_the_chain_does_not_hide_a_changed_segment(written: Written, damage) -> None:
    written.trail.seal()
    audit = written.directory / "server" / "audit"
    segment = max(audit.glob("journal-*"))
    segment.write_bytes(segment.read_bytes() + b"\0")  # its checksums stay valid
    (audit / "chain").write_bytes(damage((audit / "chain").read_bytes()))

    written.trail.seal()
    assert written.states()[-1] == "changed"


@pytest.mark.parametrize("kept_lines", [0, 2])
def test_lines_that_are_lost_while_the_server_is_stopped_are_reported(written: Written, kept_lines: int) -> None:
    count = written.trail.seal()
    chain = written.directory / "server" / "audit" / "chain"
    chain.write_text("".join(chain.read_text().splitlines(keepends=True)[:kept_lines]))
    if not kept_lines:
        chain.unlink()

    written.restart()
    written.restart()
    assert written.states() == ["whole"] * kept_lines + ["repaired"] + ["changed"] * (count - kept_lines)
    assert "rostra audit verify" in conditions.current()[0].remedy


@pytest.mark.parametrize("is_deleted", [False, True])
def test_lost_lines_fail_verification_before_the_repair(written: Written, is_deleted: bool) -> None:
    written.trail.seal()
    chain = written.directory / "server" / "audit" / "chain"
    chain.write_text("".join(chain.read_text().splitlines(keepends=True)[:-1]))
    if is_deleted:
        chain.unlink()

    assert "changed" in written.states()


@pytest.mark.parametrize("skipped", [0, 99])
def test_verification_names_the_entries_that_a_snapshot_replaced(written: Written, skipped: int) -> None:
    disk = DirectoryDisk(written.directory / "server" / "raft", inline=True, retire=written.trail.retire)
    journal = Journal.open(disk, cluster_id="c", node_id="n", segment_bytes=SEGMENT_BYTES, allocate_bytes=SEGMENT_BYTES)
    journal.reset_to(written.committed + skipped, 1)
    journal.start_sync()
    journal.close()
    disk.close()

    gaps = [line["Segment"] for line in verified(written.directory, written.is_ours()) if line["State"] == "gap"]
    assert gaps == (["entries 202 to 300"] if skipped else [])


def test_chain_of_an_older_release_needs_no_repair(written: Written) -> None:
    written.trail.seal()
    (written.directory / "server" / "audit-length").unlink()

    written.restart()
    assert set(written.states()) == {"whole"}


def test_archive_is_pruned_although_signing_fails(written: Written, monkeypatch: pytest.MonkeyPatch) -> None:
    def sign(data: bytes) -> bytes:
        raise OSError("no key")

    monkeypatch.setattr(trail_module, "BYTES_MAX", 2 * SEGMENT_BYTES)
    audit = written.directory / "server" / "audit"
    with pytest.raises(OSError, match="no key"):
        Trail(audit, sign, lambda: 0.0).seal()
    assert sum(path.stat().st_size for path in audit.iterdir()) <= 2 * SEGMENT_BYTES
