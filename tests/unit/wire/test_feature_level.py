"""The minimum feature levels of commands and rows."""

from typing import Annotated, Any, ClassVar, NamedTuple

from msgspec import Struct, structs

from rostra.server.state.commands import COMMANDS
from rostra.server.state.required_level import NEEDS
from rostra.server.state.tables import Tables
from rostra.wire.codec import encode_value
from rostra.wire.feature_level import (
    FIRST_LEVEL,
    LEVEL,
    OLDEST_LEVEL,
    Needs,
    Since,
    level_in,
    newer_fields,
    version_in,
    width_at,
)


class Row(NamedTuple):
    name: str
    port: int = 0
    zone: Annotated[str, Since(14)] = ""
    weight: Annotated[int, Since(15)] = 1


class Old(Struct, frozen=True):
    kind: ClassVar[str] = "old"
    name: str = ""


class Grown(Struct, frozen=True):
    kind: ClassVar[str] = "grown"
    maps: ClassVar[dict[str, type]] = {"row": Row, "rows": Row}
    name: str = ""
    ttl_ms: Annotated[int, Since(14)] = 0
    row: dict[str, Any] | None = None
    rows: tuple[dict[str, Any], ...] = ()


class New(Struct, frozen=True):
    kind: ClassVar[str] = "new"
    since: ClassVar[int] = 13
    name: str = ""
    rest: Annotated[str, Since(15)] = ""


def level(command: Any) -> int:
    return Needs((Old, Grown, New)).level(*encode_value(command))


def test_a_command_needs_the_level_of_the_newest_thing_that_it_uses() -> None:
    assert [level(c) for c in (Old("a"), Grown("a"), New("a"))] == [OLDEST_LEVEL, OLDEST_LEVEL, 13]
    assert [level(c) for c in (Grown(ttl_ms=1), New(rest="x"))] == [14, 15]


def test_row_fields_in_a_command_raise_its_level() -> None:
    assert level(Grown(row={"name": "a", "port": 1})) == OLDEST_LEVEL
    assert level(Grown(row={"zone": "a"})) == 14
    assert level(Grown(rows=({"zone": "a"}, {"weight": 2}))) == 15


def test_features_that_every_supported_node_has_are_not_checked() -> None:
    assert all(level > OLDEST_LEVEL for newer in NEEDS.newer.values() for level in newer.values())
    assert "catalog.register" not in NEEDS


def test_older_versions_see_the_first_fields_of_a_row() -> None:
    assert [width_at(Row, known) for known in (12, 13, 14, 15)] == [2, 2, 3, None]
    assert width_at(None, 2) is None


def test_nothing_is_newer_than_what_this_version_announces() -> None:
    rows = [table.make for table in Tables().all if isinstance(table.make, type)]
    levels = [level for newer in (*NEEDS.newer.values(), *map(newer_fields, rows)) for level in newer.values()]
    assert min(levels) > FIRST_LEVEL
    assert max(levels) <= LEVEL


def test_newer_fields_have_defaults_and_come_last() -> None:
    for row in (table.make for table in Tables().all if isinstance(table.make, type)):
        newer = newer_fields(row)
        levels = [newer.get(field, 0) for field in row._fields]  # type: ignore[attr-defined]
        assert levels == sorted(levels), row
    command: Any
    for command in COMMANDS:
        without_default = {f.name for f in structs.fields(command) if f.required}
        assert not without_default & newer_fields(command).keys(), command


def test_level_and_version_in_a_hello_are_validated() -> None:
    assert level_in({}) == 1
    assert level_in({"level": "9"}) == 1
    assert level_in({"level": 9}) == 9
    assert [version_in(h) for h in ({}, {"version": 2}, {"version": "\n"}, {"version": "x" * 65})] == [""] * 4
    assert version_in({"version": "0.1.0"}) == "0.1.0"
