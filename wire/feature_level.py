"""The level: one number for what a version of Rostra knows. Every program announces its own in each hello.

A server has to apply every entry of the log, and one that meets an unknown command has to stop. So whatever is new in
commands and rows says since which level it exists. A cluster has a level in force (`ClusterRow.level`) that all its
servers know, and its leader refuses what needs more. Who adds something raises LEVEL once a release.
"""

from __future__ import annotations

import functools
import typing
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

#: 1: a hello that says nothing, from before 0.1.0.
#: 2: `propose` and `act` between servers end with their caller. This is release 0.1.0.
#: 3: a cluster has a level; events; another state in the place of the present one; transactions; who held a lock;
#:    configuration entries, and intentions for requests; the guard; twice as many clients are remembered.
#: 4: transactions that only report errors; ACL rules in every spelling that Consul accepts.
#:    The mesh CA's configuration may have `cluster_id`.
#:    Named ports, socket paths and localities in the catalog.
#:    Vault's auth methods and TLS settings in the mesh CA's configuration. Sealed secrets of tokens.
#:    Transactions with `get-or-empty` or up to 128 operations. A token's name, and an auth method's format for it.
#:    Checks that follow a session. A prepared query's `Failover.Targets`. `Defaults` and `TLS` of an api-gateway, and
#:    `Limits` and `TLS` of a tcp-route's service. The recovery key, and recovery data in saved snapshots.
LEVEL = 4
#: What says nothing exists since release 0.1.0, at whose level every cluster begins.
FIRST_LEVEL = 2

VERSION_CHARS_MAX = 64


@dataclass(frozen=True, slots=True)
class Since:
    """`port: Annotated[int, Since(4)] = 0`: a field of a command or a row, with a default, and its level."""

    level: int


@functools.cache
def newer_fields(cls: type) -> Mapping[str, int]:
    """The fields of a command or a row that older versions do not have, each with its level."""
    hints = typing.get_type_hints(cls, include_extras=True)
    return {
        name: mark.level
        for name, hint in hints.items()
        for mark in getattr(hint, "__metadata__", ())
        if isinstance(mark, Since)
    }


def width_at(row: Any, level: int) -> int | None:
    """How many fields a row of this type has for those who know that level and no more; None: all that it has.

    They are the first ones, since a new field goes to the end. `row` may be no type, as not all tables have one.
    """
    newer = newer_fields(row) if isinstance(row, type) else {}
    unknown = sum(since > level for since in newer.values())
    return len(row._fields) - unknown if unknown else None


class Needs:
    """What of these commands needs more than the first level. `kind in needs`: something does.

    A command says `since`, a field of it `Since`. `maps` names the fields whose value is the map of a row's fields, or
    a list of such maps, and the type of that row. `made_of` names the field with the commands that it is made of, each
    as (kind, its fields).
    """

    def __init__(self, commands: Iterable[Any]) -> None:
        #: kind -> what of it ("" is the command itself, "service.port" a field of a row) -> level
        self.newer: dict[str, dict[str, int]] = {}
        self._made_of: dict[str, str] = {}
        for command in commands:
            if hasattr(command, "made_of"):
                self._made_of[command.kind] = command.made_of
            since = getattr(command, "since", FIRST_LEVEL)
            newer = {"": since} if since > FIRST_LEVEL else {}
            newer |= newer_fields(command)
            for name, row in getattr(command, "maps", {}).items():
                newer |= {f"{name}.{field}": level for field, level in newer_fields(row).items()}
            if newer:
                self.newer[command.kind] = newer

    def __contains__(self, kind: object) -> bool:
        return kind in self.newer

    def level(self, kind: str, args: Mapping[str, Any]) -> int:
        """The level that this command needs. `args`: its fields as they are sent, without those that have a default."""
        newer = self.newer.get(kind)
        if newer is None:
            return FIRST_LEVEL
        needed = FIRST_LEVEL
        for what, level in newer.items():
            if level > needed and _is_used(what, args):
                needed = level
        if kind in self._made_of:
            needed = max([needed, *(self.level(*part) for part in args.get(self._made_of[kind], ()))])
        return needed


def _is_used(what: str, args: Mapping[str, Any]) -> bool:
    """`what`: as in `Needs.newer`."""
    name, _, field = what.partition(".")
    if not field:
        return not name or name in args
    value = args.get(name)
    rows = value if isinstance(value, (tuple, list)) else (value,)
    return any(isinstance(row, dict) and field in row for row in rows)


def level_in(hello: Mapping[str, Any]) -> int:
    """The level that a peer announces."""
    level = hello.get("level", 1)
    return level if type(level) is int else 1


def version_in(hello: Mapping[str, Any]) -> str:
    """The version that a peer announces, "" where that is no text to be shown."""
    version = hello.get("version", "")
    is_shown = type(version) is str and len(version) <= VERSION_CHARS_MAX and version.isprintable()
    return version if is_shown else ""
