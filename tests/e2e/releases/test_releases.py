"""Earlier releases can read the data that this version writes to disk and sends to servers."""

import json
from pathlib import Path
from typing import Any

import msgpack
import pytest

from rostra.server.state import replay_rules
from rostra.server.state.commands import COMMANDS
from rostra.server.state.discovery.catalog import Deregister
from rostra.server.state.discovery.health_guard import SetGuard
from rostra.server.state.key_value.kv import DeleteKey
from rostra.server.state.membership.cluster import Bootstrap, RaiseLevel, ReapTombstones
from rostra.server.state.mesh.intention import DeleteIntention, SetIntention
from rostra.server.state.required_level import NEEDS
from rostra.server.state.store import Store
from rostra.server.state.tables import Tables
from rostra.wire.feature_level import newer_fields
from tests.support.entries import apply, encode_entry
from tests.support.releases import LEVELS, VERSIONS, release, run_in
from tests.support.state.health_guard import instance, report
from tests.support.state.samples import CLUSTER, SAMPLES

pytestmark = [pytest.mark.slow, pytest.mark.e2e]
each_release = pytest.mark.parametrize("version", VERSIONS)

KNOWN = """
import inspect, json
from rostra.server.state.commands import COMMANDS
from rostra.server.state.tables import Tables
from rostra.wire.rpc import LEVEL
commands = {c.kind: list(inspect.signature(c).parameters) for c in COMMANDS}
rows = {t.name: list(getattr(t.make, "_fields", ())) for t in Tables().all}
print(json.dumps({"level": LEVEL, "commands": commands, "rows": rows}))
"""
APPLY = """
import msgpack, sys
from rostra.server.state.store import Store
store = Store()
for entry in msgpack.unpackb(sys.stdin.buffer.read()):
    results = []
    while not results:  # a command may be applied in several parts
        results = store.apply_all([entry])[0]
sys.stdout.buffer.write(msgpack.packb([chunk for chunk in store.capture() if chunk]))
"""
LOAD = """
import msgpack, sys
from rostra.server.state.engine.snapshot import Loader
from rostra.server.state.store import Store
from rostra.server.state.tables import Tables
loader, store = Loader(Tables()), Store()
for chunk in msgpack.unpackb(sys.stdin.buffer.read()):
    loader.feed(chunk)
loader.finish()
store.adopt(loader)
sys.stdout.buffer.write(msgpack.packb([chunk for chunk in store.capture() if chunk]))
"""


def log_for(release: dict[str, str]) -> list[bytes]:
    """An entry of each kind that the release knows; then something of each table is gone, and forgotten."""
    known = json.loads(run_in(release, KNOWN))["commands"]
    commands = [command for kind, command in SAMPLES.items() if kind in known]
    commands += [Deregister("n1"), DeleteKey("k"), SetIntention("a", "b", "deny"), DeleteIntention("a", "b")]
    commands += [
        ReapTombstones(floor, len(commands)) for floor in ("kv", "services", "nodes", "sessions", "intentions")
    ]
    return [encode_entry(command, cluster_id=CLUSTER) for command in commands]


def captured(store: Store) -> list[bytes]:
    return [chunk for chunk in store.capture() if chunk]


def tables(chunks: list[bytes]) -> dict[str, Any]:
    """Return the contents of a small snapshot by table. Each version has the index floors of the tables that it
    knows.
    """
    found = {name: rest for name, *rest in map(msgpack.unpackb, chunks)}
    del found["floors"]
    return found


@each_release
def test_everything_unknown_to_a_release_declares_its_feature_level(version: str, tmp_path: Path) -> None:
    known = json.loads(run_in(release(version, tmp_path), KNOWN))
    assert known["level"] == LEVELS[version]
    levels: dict[str, int] = {}
    for command in COMMANDS:
        newer = NEEDS.newer.get(command.kind, {})
        known_fields = known["commands"].get(command.kind)
        if known_fields is None:
            levels[command.kind] = newer.get("", 0)
        else:
            new = set(command.__struct_fields__) - set(known_fields)
            levels |= {f"{command.kind}.{field}": newer.get(field, 0) for field in new}
    for table in Tables().all:
        row: Any = table.make
        if table.name in known["rows"] and hasattr(row, "_fields"):
            new = set(row._fields) - set(known["rows"][table.name])
            levels |= {f"{table.name}: {field}": newer_fields(row).get(field, 0) for field in new}
    assert {name: level for name, level in levels.items() if level <= known["level"]} == {}


@each_release
def test_release_reaches_the_same_state_and_reads_ours_at_its_feature_level(version: str, tmp_path: Path) -> None:
    old = release(version, tmp_path)
    store = Store()
    log = log_for(old)
    for entry in log:
        apply(store, entry)
    ours = captured(store)
    assert tables(msgpack.unpackb(run_in(old, APPLY, msgpack.packb(log)))) == tables(ours)
    assert tables(msgpack.unpackb(run_in(old, LOAD, msgpack.packb(ours)))) == tables(ours)


@pytest.mark.parametrize("version", [one for one in VERSIONS if LEVELS[one] < replay_rules.GUARD_OFF_BY_DEFAULT])
def test_release_holds_the_same_instances_without_settings_of_the_health_guard(version: str, tmp_path: Path) -> None:
    commands = [SAMPLES[Bootstrap.kind], RaiseLevel(LEVELS[version]), SetGuard(50)]
    commands += [*map(instance, range(5)), *map(report, range(5))]
    log = [encode_entry(command, cluster_id=CLUSTER) for command in commands]
    store = Store()
    for entry in log:
        apply(store, entry)
    assert len(store.tables.held) == 2
    assert not store.tables.guard.rows
    theirs = msgpack.unpackb(run_in(release(version, tmp_path), APPLY, msgpack.packb(log)))
    assert tables(theirs) == tables(captured(store))
