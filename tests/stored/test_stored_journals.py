"""Each release's Raft log gives the state that it gave in that release, and would not if a replay rule were wrong."""

import json
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import pytest

from rostra.runtime.tls.secret import parse_secrets
from rostra.server.backup.dump import DumpReader, load_dump
from rostra.server.state import replay_rules
from rostra.server.state.key_value import txn
from rostra.server.state.membership import cluster
from rostra.wire.archive import Archive as SavedSnapshot
from rostra.wire.feature_level import LEVEL
from tests.stored.archive import ACL_LEVEL, LEVELS, THREE, Archive, read_packed, unpack
from tests.stored.replay import raft_log, replay, row_differences, state_differences

RULES = {name: level for name, level in vars(replay_rules).items() if name.isupper()}
#: These rules change only rows that no earlier level can have, so applying them a level early has no effect.
HARMLESS_EARLIER = {"MEMBER_RETURNS"}


@pytest.fixture(scope="module")
def archives(tmp_path_factory: pytest.TempPathFactory) -> dict[int, Archive]:
    return {level: unpack(level, tmp_path_factory.mktemp("archive")) for level in LEVELS}


@pytest.fixture(scope="module")
def journals(archives: dict[int, Archive]) -> dict[int, dict[str, Any]]:
    return {level: archive.journals for level, archive in archives.items()}


def test_every_released_feature_level_has_an_archive() -> None:
    assert LEVELS in (list(range(1, LEVEL)), list(range(1, LEVEL + 1)))


@pytest.mark.parametrize("level", LEVELS)
def test_logs_of_killed_servers_replay_to_the_same_state(archives: dict[int, Archive], level: int) -> None:
    nodes = archives[level].servers_with_state()
    assert len(nodes) >= 4
    for node in nodes:
        released = read_packed(node.state_file)
        log = raft_log(node)
        assert state_differences(released, replay(log.entries, log.chunks, released["index"])) == [], node.directory


@pytest.mark.parametrize("level", LEVELS)
def test_archive_has_raft_snapshots_with_later_entries(archives: dict[int, Archive], level: int) -> None:
    compacted = raft_log(archives[level].node("compacted", "s1"))
    assert compacted.chunks
    assert compacted.entries
    assert len({raft_log(archives[level].node("tail", name)).snapshot_index for name in THREE}) == 3


@pytest.mark.parametrize("level", LEVELS)
def test_scripted_journals_replay_to_the_same_state(journals: dict[int, dict[str, Any]], level: int) -> None:
    assert list(_differences(journals[level])) == []


@pytest.mark.parametrize("level", [level for level in LEVELS if level >= ACL_LEVEL])
def test_saved_snapshot_has_its_rows_and_the_secret_opens_its_keys(archives: dict[int, Archive], level: int) -> None:
    node = archives[level].node("upgraded", "u1")
    secrets = parse_secrets([json.loads((node.config / "archive.json").read_text())["encrypt"]])
    released = read_packed(node.state_file)["rows"]

    with (archives[level].directory / "sealed.snap").open("rb") as file:
        tables = load_dump(SavedSnapshot(file).state(), DumpReader(LEVEL, secrets=secrets))

    assert row_differences(released, tables, ("kv", "sessions", "services", "intentions", "roots")) == []
    root_keys = {name: key for name, key in released["secrets"].items() if name.startswith("root:")}
    assert root_keys
    assert tables.secrets.rows == root_keys


def _moved_rules() -> Iterator[Any]:
    """Yield each rule with the level before and after its own, if an archive has a level between the two."""
    for name, level in RULES.items():
        if level - 1 in LEVELS and name not in HARMLESS_EARLIER:
            yield pytest.param(name, level - 1, id=f"{name} a level early")
        if level in LEVELS:
            yield pytest.param(name, level + 1, id=f"{name} a level late")


@pytest.mark.parametrize(("name", "moved"), list(_moved_rules()))
def test_rule_that_is_inverted_at_one_level_changes_a_replay(
    journals: dict[int, dict[str, Any]], monkeypatch: pytest.MonkeyPatch, name: str, moved: int
) -> None:
    monkeypatch.setattr(replay_rules, name, moved)
    inverted_at = min(RULES[name], moved)
    differs = (any(_differences(journals[level])) for level in LEVELS if level >= inverted_at)
    assert any(differs), f"no journal depends on {name}: add a step to tests/stored/making/journals.py"


@pytest.mark.parametrize("module", [cluster, txn], ids=["changes", "transaction results"])
def test_later_fields_of_rows_would_change_a_replay(
    journals: dict[int, dict[str, Any]], monkeypatch: pytest.MonkeyPatch, module: ModuleType
) -> None:
    monkeypatch.setattr(module, "width_at", lambda row, level: None)
    assert any(any(_differences(journals[level])) for level in LEVELS if level >= ACL_LEVEL)


def _differences(journals: dict[str, Any]) -> Iterator[str]:
    for name, journal in journals.items():
        for difference in state_differences(journal["state"], replay(journal["entries"])):
            yield f"{name}: {difference}"
