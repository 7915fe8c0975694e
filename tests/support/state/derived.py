"""Checks after each command that a store equals one that has loaded its snapshot.

The comparison follows all attributes of `Tables`, so it covers a new table or index without a change here.
"""

from collections import Counter
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from rostra.server.state import replay_rules
from rostra.server.state.engine.dedup import Clients
from rostra.server.state.engine.entry import read_entry
from rostra.server.state.engine.resource import Table
from rostra.server.state.engine.snapshot import Loader, capture
from rostra.server.state.store import Store
from rostra.server.state.tables import Tables

#: While a test fills the state with more commands of one kind than this, the intervals between the checks double.
FILLING_COMMANDS = 32
SMALL_ROWS = 256


def _directory_indexes(tables: Tables) -> dict[str, int]:
    """Return the indexes above the floor. At earlier feature levels, the index of an import is not stored."""
    if tables.level < replay_rules.IMPORT_FLOOR and "table:migration" in tables.watch_keys.rows:
        return {}
    return {name: index for name, index in tables.kv_directories.items() if index > tables.floors.rows["kv"]}


#: Attributes whose layout may depend on history. Each function takes the owner, and returns what its readers can see.
VISIBLE = {
    # Counters since the process loaded its state. Only their growth is read.
    "acl_changes": lambda _: None,
    "acl_changed": lambda _: None,
    # Caches that are filled on demand.
    "_checks_for": lambda tables: {
        owner: checks
        for owner, checks in tables._checks_for.items()
        if checks != tuple(tables.checks.rows.get((owner[0], one)) for one in tables.check_ids.get(owner, ()))
    },
    "_row": lambda service_name: service_name._row or (tuple(sorted(service_name.tags)),),
    # The sizes of its blocks do not matter.
    "tombstone_names": lambda tables: [
        (name, tables.tombstone_names.highest(name, name + "\0")) for name in tables.tombstone_names
    ],
    "kv_directories": _directory_indexes,
}
#: Dicts of dicts whose inner order may depend on history. A command must sort such a group before it iterates.
UNORDERED_GROUPS = {
    "holders_named",
    "holders_of",
    "on_node",
    "roles_linked_to",
    "tags",
    "tokens_for_node",
    "tokens_linked_to",
}


@pytest.fixture(autouse=True)
def derived_data_is_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every `Store` of a test call `check_derived_data` after its commands."""
    apply_all = Store.apply_all
    checked: set[tuple[int, int]] = set()  # the examples of a property test share their first commands
    repeats = Counter[str]()  # by the kind of command; in a small state, another kind resets it

    def is_filling(store: Store, entry: bytes) -> bool:
        kind = read_entry(entry)[4]
        if repeats.keys() != {kind} and store.tables.row_count() <= SMALL_ROWS:
            repeats.clear()
        repeats[kind] += 1
        return repeats[kind] > FILLING_COMMANDS and repeats[kind].bit_count() > 1

    def checking(store: Store, entries: Sequence[bytes]) -> Any:
        outcome = apply_all(store, entries)
        state = (store.index, store.history)
        if outcome[0] and not store.is_partly_applied and not is_filling(store, entries[0]) and state not in checked:
            checked.add(state)
            check_derived_data(store.tables)
        return outcome

    monkeypatch.setattr(Store, "apply_all", checking)


def check_derived_data(tables: Tables) -> None:
    """Raise AssertionError if anything in `tables` differs from what is rebuilt from their snapshot."""
    loader = Loader(_QuickTables())
    filled = SimpleNamespace(all=[table for table in tables.all if table.rows])
    for chunk in filter(None, capture(SimpleNamespace(index=1, history=0, tables=filled, clients=Clients()))):
        loader.feed(chunk)
    _compare(tables, loader.tables, "tables")
    vars(loader.tables).clear()  # breaks reference cycles, which are slow to collect


class _QuickTables(Tables):
    """Tables without `Table.derived`, which only a paused command needs, and which takes most of the time to build."""

    def _add(self, resource: Any) -> None:
        resource.declare(self)


def _compare(kept: Any, rebuilt: Any, path: str) -> None:
    if isinstance(kept, Table):
        assert kept.order == rebuilt.order, f"{path}.order"
        assert kept.width == rebuilt.width, f"{path}.width"
        if kept.rows != rebuilt.rows:
            _compare(_stored_rows(kept), _stored_rows(rebuilt), f"{path}.rows")
    elif isinstance(kept, dict):
        _compare_dicts(kept, rebuilt, path)
    elif kept == rebuilt or callable(kept):
        pass
    elif isinstance(kept, tuple) and len(kept) == len(rebuilt):
        for at, pair in enumerate(zip(kept, rebuilt)):
            _compare(*pair, f"{path}[{at}]")
    elif type(kept).__module__.startswith("rostra.") and isinstance(rebuilt, type(kept)):
        _compare_objects(kept, rebuilt, path)
    else:
        raise AssertionError(f"{path} is {kept!r}, but a snapshot gives {rebuilt!r}")


def _stored_rows(table: Table[Any, Any]) -> dict[Any, Any]:
    """Return the rows without the fields of later feature levels, which some tests write without raising the level."""
    return {key: row[: table.width] for key, row in table.rows.items()} if table.width else table.rows


def _compare_dicts(kept: dict[Any, Any], rebuilt: dict[Any, Any], path: str) -> None:
    if kept != rebuilt:
        assert kept.keys() == rebuilt.keys(), f"{path} differs from a snapshot in {kept.keys() ^ rebuilt.keys()}"
        for key, value in kept.items():
            _compare(value, rebuilt[key], f"{path}[{key!r}]")
    if isinstance(next(iter(kept.values()), None), dict) and path.rpartition(".")[2] not in UNORDERED_GROUPS:
        for key, group in kept.items():
            assert list(group) == list(rebuilt[key]), f"a snapshot gives {path}[{key!r}] another order"


def _compare_objects(kept: Any, rebuilt: Any, path: str) -> None:
    for name in (*getattr(kept, "__dict__", ()), *getattr(kept, "__slots__", ())):
        one = getattr(kept, name)
        other = getattr(rebuilt, name)
        if type(one) is dict and not one and not other:  # most are empty
            continue
        if visible := VISIBLE.get(name):
            _compare(visible(kept), visible(rebuilt), f"{path}.{name}")
        elif name not in ("all", "_by_name"):  # the same tables again
            _compare(one, other, f"{path}.{name}")
