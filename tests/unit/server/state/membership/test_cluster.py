import pytest
from msgspec.structs import replace

from rostra.server.state.discovery.catalog import Deregister, NodeServices
from rostra.server.state.discovery.health import ConnectInstances, ServiceInstances
from rostra.server.state.engine.effects import StateDiffers
from rostra.server.state.engine.entry import UnknownEntry
from rostra.server.state.key_value.kv import DeleteKey, DeleteTree, GetKey, ListKeys, SetKey
from rostra.server.state.key_value.session import CreateSession, DestroySession, SessionInfo
from rostra.server.state.membership.cluster import (
    BindNode,
    ForgetNode,
    Members,
    NodeReports,
    RaiseLevel,
    ReapTombstones,
    SetMemberStatus,
    SetVoter,
)
from rostra.server.state.membership.cluster_ca import Trust
from rostra.server.state.mesh.intention import DeleteIntention, IntentionsFor, SetIntention
from rostra.server.state.store import Store
from rostra.wire.errors import BadRequest, Conflict, NotFound
from rostra.wire.feature_level import FIRST_LEVEL, LEVEL
from tests.support.entries import apply


def member(log, name):
    return log.ask(Members()).get(name)


def test_bootstrap_creates_the_cluster_with_voting_servers(log):
    assert log.store.cluster_id
    row = member(log, "s1")
    assert row.role == "server"
    assert row.voter is True
    assert row.key_hash == "key-1"
    assert row.status == "alive"
    assert log.store.secret("cluster-ca") == "CA KEY"
    assert "CA KEY" not in repr(log.ask(Members()))


def test_a_second_bootstrap_of_the_same_cluster_does_nothing(log, founding):
    assert log.do(founding) is False
    assert log.last.invalidated == ()


def test_a_bootstrap_of_another_cluster_is_refused(log, founding):
    with pytest.raises(Conflict, match="already"):
        log.do(replace(founding, cluster_id="other"))


def test_a_name_is_bound_to_the_first_key_that_shows_it(log):
    assert log.do(BindNode("c1", "k1", "client", "10.0.0.9", node_id="id")) is True
    assert log.do(BindNode("c1", "k1", "client", "10.0.0.10")) is True
    assert member(log, "c1")[:6] == ("c1", "id", "client", "10.0.0.10", "k1", "alive")
    with pytest.raises(Conflict, match=r"counts as alive until .*: if this one replaces it, repeat it then"):
        log.do(BindNode("c1", "k2", "client", "10.0.0.11"))
    assert member(log, "c1").key_hash == "k1"


def test_member_change_does_not_affect_trust_watches(log):
    before = log.ask(Trust())
    log.do(BindNode("c1", "k1", "client", "10.0.0.9"))
    looked_at = {"", *(key for _, key in log.last.invalidated)}  # as a watch does after that entry
    assert "c1" in looked_at
    assert {key: row for key in looked_at if (row := Trust().row(log.store.view(), key))} == before


@pytest.mark.parametrize("status", ["failed", "left"])
def test_the_name_of_a_node_that_failed_or_left_is_free(log, status):
    log.do(BindNode("c1", "k1", "client", "10.0.0.9"))
    log.do(SetMemberStatus("c1", status))
    log.do(BindNode("c1", "k2", "client", "10.0.0.11"))
    assert member(log, "c1")[4:6] == ("k2", "alive")


def test_the_name_of_a_voting_server_is_not_free_even_when_it_failed(log):
    log.do(SetMemberStatus("s1", "failed"))
    with pytest.raises(Conflict, match="voting server"):
        log.do(BindNode("s1", "thief", "server", "10.0.0.66"))
    with pytest.raises(Conflict, match="voting server"):
        log.do(ForgetNode("s1"))
    log.do(SetVoter("s1", False))
    log.do(ForgetNode("s1"))
    assert member(log, "s1") is None


def test_the_same_key_coming_back_makes_a_member_alive(log):
    log.do(SetMemberStatus("s1", "failed"))
    log.do(BindNode("s1", "key-1", "client", "10.0.0.1"))
    assert member(log, "s1").status == "alive"
    assert member(log, "s1").role == "server"


def test_a_status_for_another_key_does_nothing(log):
    assert log.do(SetMemberStatus("s1", "failed", key_hash="former")) is False
    assert member(log, "s1").status == "alive"
    with pytest.raises(NotFound):
        log.do(SetMemberStatus("ghost", "failed"))
    with pytest.raises(BadRequest):
        log.do(SetMemberStatus("s1", "sleepy"))


def test_a_client_cannot_vote(log):
    log.do(BindNode("c1", "k1", "client", "10.0.0.9"))
    with pytest.raises(Conflict, match="client"):
        log.do(SetVoter("c1", True))


def test_a_report_that_says_nothing_new_moves_no_index(log):
    log.do(NodeReports((("s1", "1.0", ("anchor",)), ("ghost", "1.0", ()))))
    assert member(log, "s1").version == "1.0"
    assert member(log, "s1").anchors == ("anchor",)
    log.do(NodeReports((("s1", "1.0", ("anchor",)),)))
    assert log.last.invalidated == ()


def test_reaping_the_deletions_of_keys_lets_no_index_fall(log):
    log.do(SetKey("a/x", b""))
    log.do(SetKey("b", b""))
    log.do(DeleteKey("a/x"))
    queries = [GetKey("a/x"), GetKey("never"), GetKey("b"), *map(ListKeys, ("", "a/", "a/x", "b", "c"))]
    before = [log.index_of(q) for q in queries]
    assert log.do(ReapTombstones("kv", log.store.index)) == 0
    assert log.do(ReapTombstones("kv", log.store.index)) == 1
    assert log.index_of(GetKey("b")) == before[2]
    assert all(log.index_of(q) >= was for q, was in zip(queries, before))
    assert len(log.store.tables.tombstones.rows) == 0
    assert list(log.store.tables.kv_names) == ["b"]
    below = log.index_of(GetKey("never"))
    log.do(SetKey("a/x", b""))
    assert log.index_of(GetKey("a/x")) == log.store.index > below


def test_reaping_sessions_forgets_dead_ones_only(log):
    log.register("n1")
    for name in ("dead", "live"):
        log.do(CreateSession(name, "n1", node_checks=()))
    log.do(DestroySession("dead"))
    live = log.index_of(SessionInfo("live"))
    dead = log.index_of(SessionInfo("dead"))
    assert log.do(ReapTombstones("sessions", log.store.index + 1)) == 1
    assert log.index_of(SessionInfo("live")) == live
    assert log.index_of(SessionInfo("dead")) >= dead
    assert "session:dead" not in log.store.tables.watch_keys.rows


def test_oldest_tombstones_are_reaped_first_in_batches(log):
    for i in range(10):
        log.do(SetKey(f"k{i}", b""))
        log.do(DeleteKey(f"k{i}"))
    log.do(SetKey("k1", b""))
    log.do(DeleteKey("k1"))  # the newest again
    tombstones = log.store.tables.tombstones.rows
    assert list(tombstones.values()) == sorted(tombstones.values())
    now = log.store.index + 1
    assert log.store.tables.reapable("kv", tombstones["k0"], 4) == 0
    assert log.store.tables.reapable("kv", tombstones["k0"] + 1, 4) == tombstones["k0"] + 1
    assert log.do(ReapTombstones("kv", log.store.tables.reapable("kv", now, 4))) == 4
    assert list(tombstones) == ["k5", "k6", "k7", "k8", "k9", "k1"]
    while below := log.store.tables.reapable("kv", now, 4):
        assert log.do(ReapTombstones("kv", below)) <= 4
    assert list(tombstones) == []


def test_deleted_tree_is_reaped_at_once(log):
    for i in range(10):
        log.do(SetKey(f"t/{i}", b""))
    log.do(DeleteTree("t/"))
    assert log.do(ReapTombstones("kv", log.store.tables.reapable("kv", log.store.index + 1, 4))) == 10


def test_deletions_keep_their_order_in_a_snapshot(log, reloaded):
    for key in ("c", "a", "b"):
        log.do(SetKey(key, b""))
        log.do(DeleteKey(key))
    assert list(reloaded(log.store).tables.tombstones.rows) == ["c", "a", "b"]


def gone_of_every_kind(log, name):
    """Create and delete things of every kind that has watch keys."""
    log.register(name, {"id": "i", "name": name, "native": True})
    log.do(CreateSession(name, name, node_checks=()))
    log.do(SetKey(f"{name}/lock", b"", acquire=name))
    log.do(SetIntention(name, name, "deny"))
    log.do(DeleteIntention(name, name))
    log.do(DeleteTree(name))
    log.do(Deregister(name))


def reap(log, at_most=256):
    """Reap tombstones as the leader does, and return the number of log entries needed."""
    entries = 0
    for floor in log.store.tables.deletions:
        while below := log.store.tables.reapable(floor, log.store.index + 1, at_most):
            log.do(ReapTombstones(floor, below))
            entries += 1
    return entries


def test_reaping_never_lowers_an_index(log, reloaded):
    log.register("n1", "web")
    gone_of_every_kind(log, "first")
    reap(log)
    queries = [
        query(name)
        for query in (SessionInfo, NodeServices, ServiceInstances, ConnectInstances, IntentionsFor, GetKey, ListKeys)
        for name in ("x", "never", "web", "x/", "x/lock")
    ]

    def rows():
        """All but the last holds of locks, of which a bounded number is kept."""
        return sum(len(table.rows) for table in log.store.tables.all if table.name != "past-holds")

    kept = rows()
    gone_of_every_kind(log, "x")
    before = [log.index_of(query) for query in queries]
    copy = reloaded(log.store)
    entries = len(log.entries)
    assert reap(log) > 4
    assert reap(log) == 0
    assert all(log.index_of(query) >= was for query, was in zip(queries, before))
    assert rows() == kept
    assert log.store.tables.kv_directories == {}
    for entry in log.entries[entries:]:
        apply(copy, entry)
    assert copy.hash() == log.store.hash()
    assert copy.history == log.store.history


def test_recreated_things_are_not_reaped(log):
    gone_of_every_kind(log, "x")
    log.register("x", {"id": "i", "name": "x"})
    log.do(CreateSession("x", "x", node_checks=()))
    queries = [SessionInfo("x"), NodeServices("x"), ServiceInstances("x")]
    before = [log.index_of(query) for query in queries]
    reap(log)
    assert [log.index_of(query) for query in queries] == before
    assert {"session:x", "node:x", "service:x"} <= log.store.tables.watch_keys.rows.keys()


@pytest.mark.slow
def test_ended_sessions_leave_no_rows_after_reaping(log):
    sizes = []
    for batch in range(10):
        log.register("gone")
        for i in range(1000):
            log.do(CreateSession(f"{batch}-{i}", "gone", node_checks=()))
        log.do(Deregister("gone"))
        assert reap(log) > 0
        assert reap(log) == 0
        assert [len(gone) for _, gone in log.store.tables._things.values() if gone] == []
        sizes.append(sum(len(chunk) for chunk in log.store.capture() if chunk is not None))
    assert max(sizes) <= sizes[0] + 50  # indexes take more bytes as they grow


def test_future_index_cannot_be_reaped(log):
    with pytest.raises(BadRequest, match="not been reached"):
        log.do(ReapTombstones("kv", 1 << 40))
    with pytest.raises(BadRequest, match="none of"):
        log.do(ReapTombstones("zork", 1))


def test_feature_level_never_decreases(early_log):
    assert early_log.store.tables.level == FIRST_LEVEL
    assert [early_log.do(RaiseLevel(level)) for level in (3, 2, 3)] == [3, 3, 3]
    assert early_log.store.tables.level == 3


def test_unknown_feature_level_stops_the_server(log):
    with pytest.raises(UnknownEntry, match=f"at level {LEVEL + 1}, this version knows {LEVEL}"):
        log.apply(RaiseLevel(LEVEL + 1))


def test_the_state_hash_of_another_server_is_reported_when_it_differs(log, monkeypatch):
    monkeypatch.setattr("rostra.server.state.store.CHECKPOINT_ENTRIES", 8)
    assert log.store.checkpoint() is None
    while log.store.index < 8:
        log.do(SetKey("a", b"%d" % log.store.index))
    command = log.store.checkpoint()
    assert command.index == 8
    log.do(command)
    assert log.last.effects == ()
    log.do(replace(command, hash=command.hash ^ 1))
    assert log.effects(StateDiffers) == [StateDiffers(8, command.hash ^ 1, command.hash)]
    log.do(replace(command, hash=command.hash ^ (1 << 63)))
    assert log.last.effects == (), "a version whose rows have other fields has another hash"
    log.do(replace(command, hash=command.hash ^ 1, index=7))
    assert log.last.effects == ()


def test_an_empty_store_belongs_to_no_cluster():
    assert Store().cluster_id == ""
    assert Store().index == 1


def test_members_are_found_by_name_key_and_id(log):
    def like(*marks):
        return [one.name for one in log.store.tables.members_like(*marks)]

    for name, key_hash, node_id in (("Web", "k1", "i1"), ("db", "k2", "i2"), ("copy", "k2", "i3")):
        log.do(BindNode(name, key_hash, "client", "10.0.0.1", node_id))
    assert like("wEB", "k9", "i9") == ["Web"]
    assert like("new", "k2", "i1") == ["Web", "copy", "db"]
    log.do(BindNode("Web", "k1", "client", "10.0.0.1", "i4"))
    log.do(ForgetNode("db"))
    assert like("db", "k2", "i1") == ["copy"]
    assert like("new", "k9", "i4") == ["Web"]
