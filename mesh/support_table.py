"""List the declarations of `support.py`: for all fields of a schema, or for the fields that a document sets."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from rostra.mesh.entries import KINDS
from rostra.mesh.fields import Collection, Field, Json, Many, MapOf, Path, Table
from rostra.mesh.proxy_config import respelled
from rostra.mesh.support import AS_BLOCK, Proxy, Support


class Declaration(NamedTuple):
    """One row of the table of support. `field` is a dotted name, followed by the label of its case if it has one."""

    field: str
    support: Support


class Setting(NamedTuple):
    """A field that a document sets, with the declaration for its value. `case` is the label of that declaration."""

    path: Path
    case: str
    support: Support
    value: object = None


def declarations(table: Table, prefix: str = "", block: Support | None = None) -> Iterator[Declaration]:
    """Yield the declaration of each field, except those that share their block's. Raises LookupError if one lacks."""
    for field in table.fields:
        name = prefix + field.name
        if field.support is None or (field.support is AS_BLOCK and block is None):
            raise LookupError(f"{name} does not declare which proxies apply it: see mesh/support.py")
        support = _within(block, field.support)
        if field.support is not AS_BLOCK:
            for case in field.support.cases:
                yield Declaration(f"{name} ({case.label})", _within(block, case.support))
            yield Declaration(name, support)
        if inner := _table_of(field):
            yield from declarations(inner, name + ".", support)


def protective_and_applied() -> list[tuple[str, Proxy]]:
    """Return each protective field, as `KIND:FIELD`, with each single proxy that applies it.

    The protective fields of a registration are all keys of its `config`, and are listed under proxy-defaults.
    """
    return [
        (name, proxy)
        for kind in KINDS.values()
        for name, support in declarations(kind.table, kind.name + ":")
        for proxy in support.protects & support.applied
    ]


def settings(table: Table, document: Json, path: Path = (), block: Support | None = None) -> Iterator[Setting]:
    """Yield the fields that a decoded document sets, each block before its fields.

    Fields that share their block's declaration are omitted, as are fields that only a newer release knows.
    """
    for name, value in document.items():
        field = table.by_name.get(name)
        if field is None or field.support is None or not _is_set(value):
            continue
        here = (*path, field.api or name)
        has_cases = bool(field.support.cases)
        if not has_cases and field.support is not AS_BLOCK:
            yield Setting(here, "", _within(block, field.support), value)
        inner = _table_of(field)
        for at, item in _items(field, value, here):
            case = field.support.case_of(item)
            support = _within(block, case.support)
            if has_cases:
                yield Setting(at, case.label, support, item)
            if inner and isinstance(item, dict):
                yield from settings(inner, respelled(inner, item), at, support)


def _is_set(value: object) -> bool:
    """Return whether a value asks for anything. Clients send empty blocks for fields that are not set."""
    return any(map(_is_set, value.values())) if isinstance(value, dict) else bool(value)


def _items(field: Field, value: object, path: Path) -> list[tuple[Path, object]]:
    if isinstance(field.type, Many) and isinstance(value, list | tuple):
        return [((*path, i), item) for i, item in enumerate(value)]
    if isinstance(field.type, MapOf) and isinstance(value, dict):
        return [((*path, key), item) for key, item in value.items()]
    return [(path, value)]


def _table_of(field: Field) -> Table | None:
    inner = field.type.item if isinstance(field.type, Collection) else field.type
    return inner if isinstance(inner, Table) else field.keys


def _within(block: Support | None, own: Support) -> Support:
    """Return the effective declaration of a field inside a block."""
    if block is None:
        return own
    if own is AS_BLOCK:
        return block
    return replace(own, applied=own.applied & block.applied, listeners=own.listeners or block.listeners)
