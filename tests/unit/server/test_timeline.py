"""The entries that a server derives from its Raft log, and the file that keeps them."""

import json
import tracemalloc
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from rostra.server.state.discovery.catalog import Deregister, Register
from rostra.server.state.discovery.health_guard import ReleaseGuard
from rostra.server.state.engine.actor import read_actor, token_actor
from rostra.server.state.history.field_changes import MORE, field_changes
from rostra.server.state.history.timeline import Entry
from rostra.server.state.key_value.kv import DeleteTree, SetKey
from rostra.server.state.key_value.txn import transact
from rostra.server.state.membership.cluster import RaiseLevel
from rostra.server.timeline.archive import Archive, row_of
from rostra.wire.feature_level import LEVEL
from tests.support.state.health_guard import GUARD_ON, instance, outage, report
from tests.support.state.log import FOUNDING, Log

NOW_MS = 1_800_000_000_000
HOUR_MS = 3_600_000


@pytest.fixture
def log() -> Log:
    log = Log()
    log.do(FOUNDING)
    log.do(RaiseLevel(LEVEL))
    return log


def derived(log: Log, command: object, *fields: str) -> list[tuple]:
    log.store.timeline.queue.clear()
    log.do(command)
    return [tuple(getattr(entry, name) for name in fields) for entry, _ in log.store.timeline.queue]


def test_hold_and_release_of_the_health_guard_are_recorded(log: Log) -> None:
    log.do(GUARD_ON)
    outage(log, 4, 3)
    fields = ("kind", "action", "held_by")
    assert derived(log, report(3), *fields) == [
        ("check", "changed", "health-guard"),
        ("instance", "held", "health-guard"),
    ]
    assert derived(log, ReleaseGuard(), *fields) == [("instance", "released", "health-guard")]
    assert derived(log, Deregister("n3"), *fields) == [("instance", "removed", ""), ("node", "removed", "")]


def test_only_the_first_output_of_a_check_that_never_passed_is_recorded(log: Log) -> None:
    def failing(output: str) -> Register:
        return Register("n", "10.0.0.1", checks=({"id": "disk", "status": "critical", "output": output},))

    assert derived(log, failing(""), "kind", "action") == [("node", "added"), ("check", "added")]
    assert derived(log, failing("x" * 4000), "output") == [("x" * 1024,)]
    assert derived(log, failing("other"), "output") == []


def test_checks_of_nodes_and_sidecars_belong_to_their_services(log: Log) -> None:
    log.do(instance(0))
    log.register(
        "n0", {"name": "proxy", "port": 1, "kind": "connect-proxy", "proxy": {"destination_service_name": "db"}}
    )
    log.do(report(0, check="up", of=""))
    assert set(log.store.timeline.queue[-1][1]) == {"web", "proxy", "db"}


def test_large_deleted_tree_is_one_entry_and_a_failed_transaction_none(log: Log) -> None:
    for number in range(600):
        log.do(SetKey(f"app/{number}", b""))
    assert derived(log, transact([DeleteTree("app/"), SetKey("other", b"", cas=7)]), "name") == []
    assert derived(log, DeleteTree("app/"), "name", "objects") == [("app/", 600)]
    assert derived(log, DeleteTree("app/"), "name") == []


def test_redeployment_has_old_and_new_values_of_its_own_service_only(log: Log) -> None:
    def deployed(name: str, port: int) -> Register:
        return Register("n", "10.0.0.1", service={"id": "a", "name": name, "port": port, "meta": {"v": f"v{port}"}})

    log.do(deployed("web", 1))
    assert derived(log, deployed("web", 1), "action") == []
    assert derived(log, deployed("web", 2), "changes") == [((("Port", "1", "2"), ("Meta.v", "v1", "v2")),)]
    assert derived(log, deployed("db", 3), "action", "service", "changes") == [
        ("removed", "web", ()),
        ("added", "db", ()),
    ]


def test_changes_are_few_and_short_and_show_where_values_differ() -> None:
    ((_, old, new),) = field_changes(*({"Rules": f"{'a' * 900} {verb} {'z' * 900}"} for verb in ("read", "write")))
    assert " read " in old
    assert " write " in new
    assert len(new) < 90
    assert field_changes({}, {str(n): "x" for n in range(20)})[6:] == (MORE,)
    assert field_changes({"Splits": [{"Weight": 9}]}, {"Splits": [{"Weight": 0}]}) == (("Splits.0.Weight", "9", "0"),)


def test_no_part_of_an_actor_can_pass_for_another() -> None:
    actor = token_actor("a at b", "s1", "sso:x at %20y")
    assert read_actor(actor) == ("a at b", "s1", "sso:x at %20y")
    assert actor.rpartition(" at ")[0] == "a at b"  # as earlier releases read it
    assert read_actor(token_actor("a\tsso:ann", "s1\tsso:ann", "")).subject == ""


def opened(path: Path, now_ms: int = NOW_MS) -> closing[Archive]:
    return closing(Archive(path, retention_ms=HOUR_MS, bytes_max=1 << 20, wall_ms=lambda: now_ms))


def rows(numbers: range, service: str = "web") -> str:
    entries = (Entry(NOW_MS - 100_000 + n // 3, n, "check", "changed", "c", "n", output="x" * 500) for n in numbers)
    return json.dumps([row_of((entry, (service,))) for entry in entries])


def stored(archive: Archive, service: str = "") -> Iterator[int]:
    before = (NOW_MS, 0)
    while batch := archive.find({"since_ms": 0, "kinds": ["check"], "node": "", "service": service}, before):
        yield from (entry.state_index for _, entry in batch)
        before = batch[-1][0]


@pytest.mark.slow
def test_disk_and_memory_stop_growing_at_the_size_limit(tmp_path: Path) -> None:
    with opened(tmp_path / "db") as archive:
        archive.add(rows(range(100)))
        tracemalloc.start()
        try:
            for start in range(0, 8000, 200):
                archive.add(rows(range(start, start + 200)))
                assert sum(file.stat().st_size for file in tmp_path.iterdir()) < 3 << 20
            assert tracemalloc.get_traced_memory()[0] < 300_000
        finally:
            tracemalloc.stop()
        archive.add(rows(range(10)))  # another server still has these
        kept = list(stored(archive))
        assert len(kept) > 1000
        assert kept == list(range(7999, kept[-1] - 1, -1))
        assert archive.begins_ms() == NOW_MS - 100_000 + kept[-1] // 3
    assert (tmp_path / "db").stat().st_size <= 1 << 20


def test_expired_entries_are_hidden_and_free_the_disk(tmp_path: Path) -> None:
    with opened(tmp_path / "db") as archive:
        archive.add(rows(range(1000)))
    with opened(tmp_path / "db", NOW_MS + HOUR_MS) as archive:
        assert list(stored(archive)) == []
        assert archive.begins_ms() == NOW_MS
        archive.prune()
    assert (tmp_path / "db").stat().st_size < 64 << 10


def test_copy_is_complete_and_starts_again_for_a_new_file(tmp_path: Path) -> None:
    with opened(tmp_path / "a") as source, opened(tmp_path / "b") as target:
        for numbers in (range(600), range(590, 610)):
            source.set_aside()
            source.add(rows(numbers))
            has_more = True
            while has_more:
                batch = source.batch_after(target.cursor_of("a"))
                target.add_batch("a", batch)
                has_more = batch["more"]
        assert sorted(stored(target)) == list(range(610))
        source.close()
        assert source.batch_after(target.cursor_of("a"))["rows"] == "[]"


def test_service_matches_by_whole_name_in_any_case(tmp_path: Path) -> None:
    with opened(tmp_path / "db") as archive:
        for number, name in enumerate(("Web", "web-2", 'a"web', "wéb\0")):
            archive.add(rows(range(number, number + 1), name))
        assert list(stored(archive, "wEB")) == [0]
        assert list(stored(archive, "wéb\0")) == [3]
