"""One entry of the log puts another state in the place of this one, and no index of an answer falls by it."""

from typing import Any

import pytest

from rostra.server.state.discovery.catalog import Nodes, Register
from rostra.server.state.discovery.health import ServiceInstances
from rostra.server.state.engine.effects import StateReplaced
from rostra.server.state.key_value.kv import DeleteKey, GetKey, KeyNames, ListKeys, SetKey
from rostra.server.state.key_value.session import CreateSession
from rostra.server.state.membership.cluster import BindNode, Members, ReapTombstones
from rostra.server.state.membership.operator import Autopilot, SetAutopilot
from rostra.server.state.mesh.ca import Roots, SetRoot
from rostra.server.state.mesh.intention import SetIntention
from rostra.server.state.tables import Tables
from rostra.server.state.transfer.restore import DropStagedState, ReplaceState, StageState
from rostra.wire.errors import Conflict
from rostra.wire.transport.frames import pack
from tests.support.ca.roots import root
from tests.support.state.restore import QUERIES, dump, replace, rows, stage


def fill(log: Any) -> None:
    log.register("n1", "web", {"id": "c1", "status": "passing"})
    log.do(CreateSession("s1", "n1", node_checks=()))
    log.do(SetKey("a", b"1", acquire="s1"))
    log.do(SetKey("dir/b", b"2"))
    log.do(SetIntention("web", "db", "allow"))


def test_everything_is_as_it_was_dumped(log) -> None:
    fill(log)
    before = rows(log)
    chunks = dump(log.store)
    log.do(DeleteKey("a"))
    log.do(SetKey("new", b"3"))
    log.register("n2", "other")
    replace(log, chunks)
    assert rows(log) == before
    assert log.do(SetKey("a", b"x", acquire="s1")) is True  # the lock is held as it was


def test_no_index_of_an_answer_falls(log) -> None:
    fill(log)
    chunks = dump(log.store)
    for _ in range(5):
        log.do(SetKey("a", b"more"))
    log.do(DeleteKey("dir/b"))
    before = [log.index_of(query) for query in QUERIES]
    index = replace(log, chunks)
    assert index == log.store.index
    assert [log.index_of(query) for query in QUERIES] == [index] * len(QUERIES)
    assert index > max(before)
    log.do(SetKey("a", b"again"))
    assert log.index_of(GetKey("a")) == index + 1
    assert log.index_of(GetKey("dir/b")) == index


def test_restore_adopts_a_higher_snapshot_index(log, make_log) -> None:
    other = make_log()
    for i in range(50):
        other.do(SetKey("a", b"%d" % i))
    last = other.ask(GetKey("a"))["a"].modify_index
    index = replace(log, dump(other.store))
    assert index == other.store.index + 1 > last
    log.do(SetKey("a", b"next"))
    assert log.ask(GetKey("a"))["a"].modify_index == index + 1


def test_restore_keeps_the_clusters_own_rows(log, make_log) -> None:
    other = make_log()
    fill(other)
    log.do(BindNode("c1", "key", "client", "10.0.0.9"))
    secret = log.store.secret("cluster-ca")
    members = log.ask(Members())
    log.apply(SetKey("mine", b"1"), client=("c", 7, 7))
    replace(log, dump(other.store))
    assert log.store.secret("cluster-ca") == secret == "CA KEY"
    assert log.ask(Members()) == members
    again = log.apply(SetKey("mine", b"1"), client=("c", 7, 7))  # answered as before, and not applied again
    assert again.result[0] == "ok"
    assert log.ask(GetKey("mine")) == {}


def test_a_dump_has_nothing_of_the_cluster_itself(log) -> None:
    fill(log)
    assert b"CA KEY" not in b"".join(dump(log.store))
    assert b"CA CERT" not in b"".join(dump(log.store))


def test_every_table_declares_whether_a_restore_keeps_it() -> None:
    stay = {table.name for table in Tables().all if table.stays}
    of_the_cluster = {"cluster", "cluster_ca", "members", "join_tokens", "revoked", "secrets", "bundles"}
    of_the_cluster |= {"ended_links", "independence", "lineage", "migration", "attached-hosts"}
    of_the_cluster |= {"links", "link_ca", "link_origins", "link_tokens", "wan_addresses", "primary", "handover"}
    of_the_cluster |= {"imported", "import-status", "wanted-imports", "site-trusts", "site-reports", "node-site-roots"}
    of_the_cluster |= {"absence-clock", "token-holders", "closed-locks"}
    of_the_cluster |= {"replication", "replication-staged", "blocked-tokens", "local-denies", "peerings"}
    assert stay == of_the_cluster | {"counters", "staged", "replaced", "guard-trips", "recovery-key"}


def test_restore_replaces_the_mesh_ca_but_keeps_the_cluster_ca(log, make_log) -> None:
    other = make_log()
    other.do(SetRoot(root("theirs", trust_domain="theirs.consul"), "KEY theirs"))
    log.do(SetRoot(root("ours"), "KEY ours"))
    replace(log, dump(other.store))
    assert log.ask(Roots()).keys() == {"", "theirs"}
    assert log.store.tables.secrets.rows == {"root:theirs": "KEY theirs", "cluster-ca": "CA KEY"}


def test_part_missing_from_the_snapshot_is_kept(log, make_log) -> None:
    """Such as the CA of a state that was saved without it."""
    other = make_log()
    fill(other)
    log.do(SetRoot(root("ours"), "KEY ours"))
    log.do(SetAutopilot(min_quorum=3))
    replace(log, dump(other.store))
    assert log.ask(Roots()).keys() == {"", "ours"}
    assert log.store.secret("root:ours") == "KEY ours"
    assert log.ask(Autopilot())[""].min_quorum == 3
    assert log.ask(GetKey("a"))


def test_a_node_that_is_there_keeps_its_id_so_that_its_agent_can_register_it(log, make_log) -> None:
    former = f"{1:08}-0000-0000-0000-{0:012}"
    now = f"{2:08}-0000-0000-0000-{0:012}"
    passing = ({"id": "serfHealth", "status": "passing"},)
    other = make_log()
    other.do(Register("S1", "10.0.0.1", node_id=former, checks=passing))
    log.do(Register("s1", "10.0.0.1", node_id=now, checks=passing))
    replace(log, dump(other.store))
    assert log.do(Register("s1", "10.0.0.9", node_id=now)) is True
    assert [row.id for row in log.ask(Nodes()).values()] == [now]


def test_restore_gives_no_two_nodes_one_id(log, make_log) -> None:
    moved = f"{1:08}-0000-0000-0000-{0:012}"
    other = make_log()
    other.do(Register("n1", "10.0.0.1"))
    other.do(Register("n2", "10.0.0.2", node_id=moved))
    log.do(Register("n1", "10.0.0.2", node_id=moved))
    replace(log, dump(other.store))
    assert {name: row.id for name, row in log.ask(Nodes()).items()} == {"n1": moved, "n2": ""}


def test_restore_honours_the_requested_minimum_index(log) -> None:
    fill(log)
    chunks = dump(log.store)
    stage(log, chunks)
    assert log.do(ReplaceState("u1", len(chunks), index=10_000)) == log.store.index == 10_000
    assert log.index_of(GetKey("never")) == 10_000


def test_lock_index_rises_after_a_restore(log) -> None:
    """It is a fencing token: what the lock protects has seen those of the state that is gone."""
    fill(log)
    chunks = dump(log.store)
    for _ in range(5):
        log.do(SetKey("a", b"", release="s1"))
        log.do(SetKey("a", b"", acquire="s1"))
    seen = log.ask(GetKey("a"))["a"].lock_index
    replace(log, chunks)
    log.do(SetKey("a", b"", release="s1"))
    log.do(SetKey("a", b"", acquire="s1"))
    assert log.ask(GetKey("a"))["a"].lock_index > seen


def test_log_replay_and_snapshot_during_a_restore_give_the_same_state(log, reloaded) -> None:
    fill(log)
    chunks = dump(log.store)
    log.do(DeleteKey("a"))
    stage(log, chunks)
    restored = type(log)(reloaded(log.store))
    for each in (log, restored):
        each.do(ReplaceState("u1", len(chunks)))
    assert log.store.hash() == restored.store.hash() == log.replayed().hash()
    assert log.store.history == restored.store.history == log.replayed().history
    assert log.store.span_checksums() == log.replayed().span_checksums() != {}
    assert reloaded(log.store).hash() == log.store.hash()
    assert [restored.index_of(query) for query in QUERIES] == [log.index_of(query) for query in QUERIES]
    assert log.store.tables.staged.rows == {}


def test_incomplete_or_other_upload_replaces_nothing(log) -> None:
    fill(log)
    before = rows(log)
    chunks = dump(log.store)
    log.do(StageState("u1", 0, chunks[0]))
    with pytest.raises(Conflict):
        log.do(ReplaceState("u1", 2))
    with pytest.raises(Conflict):
        log.do(StageState("u1", 2, chunks[2]))
    stage(log, chunks, "u2")  # the later one wins
    with pytest.raises(Conflict):
        log.do(StageState("u1", 1, chunks[1]))
    with pytest.raises(Conflict):
        log.do(ReplaceState("u1", len(chunks)))
    assert rows(log) == before
    assert log.do(DropStagedState("u1")) is False
    assert log.do(DropStagedState("u2")) is True
    assert log.store.tables.staged.rows == {}


@pytest.mark.parametrize("chunk", [b"", b"\xc1", b"\x92\xa4none\x90", b"\x92\xa2kv\x91\x90"])
def test_a_chunk_that_cannot_be_read_ends_the_upload_on_every_server(log, reloaded, chunk: bytes) -> None:
    chunks = dump(log.store)
    log.do(StageState("u1", 0, chunks[0]))
    assert log.do(StageState("u1", 1, chunk)) is False
    with pytest.raises(Conflict):
        log.do(StageState("u1", 1, chunks[1]))
    assert log.store.hash() == log.replayed().hash() == reloaded(log.store).hash()


def test_restore_invalidates_agent_caches(log) -> None:
    fill(log)
    index = log.store.index
    assert log.store.invalidated_since(index) == frozenset()
    at = replace(log, dump(log.store))
    assert log.store.invalidated_since(index) is None
    assert log.store.invalidated_since(at) == frozenset()
    assert log.effects(StateReplaced) != []


def test_registration_works_after_a_restore(log) -> None:
    fill(log)
    replace(log, dump(log.store))
    log.do(Register("n1", "10.1.0.2"))
    log.register("n1", {"id": "web", "name": "web2"})
    assert log.ask(ServiceInstances("web")) == {}
    assert len(log.ask(ServiceInstances("web2"))) == 1


def test_snapshot_with_a_duplicate_key_is_refused(log) -> None:
    key = ("a", b"", 0, 0, "", 1, 1)
    assert log.do(StageState("u1", 0, pack(("state", 1, 9, 0)))) is True
    assert log.do(StageState("u1", 1, pack(("kv", (key, key))))) is False


def test_key_with_a_tombstone_can_be_deleted_and_listed(log) -> None:
    """A dump comes from a file. Where one query fails so, each server that is asked it ends."""
    key = ("a", b"", 0, 0, "", 1, 1)
    deleted = ("a", 2)
    replace(
        log, [pack(("state", 1, 9, 0)), pack(("kv", (key,))), pack(("tombstones", (deleted, deleted))), pack(("end",))]
    )
    assert log.ask(KeyNames("")) == {"a": ("a",)}
    log.do(DeleteKey("a"))
    log.do(ReapTombstones("kv", log.store.index + 1))
    assert log.ask(ListKeys("")) == {}
    assert list(log.store.tables.kv_names) == []
