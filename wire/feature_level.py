"""Feature levels: one number that says which commands and fields a version of Rostra supports.

Every node announces its level in the hello, the first frame of a connection. A server must apply every Raft log entry,
and stops if it meets an unknown command. So each new command and field declares its minimum level. A cluster has a
current level (`ClusterRow.level`) that all its servers support, and the leader refuses commands that need a higher one.
Raise LEVEL once per release that adds a command or field.

Nodes and linked sites below OLDEST_LEVEL are refused in the hello, so only stored data can have a lower level.

The setting `max_feature_level` *holds* a node at a level, so that a release of that level can still read its data.
"""

import functools
import re
import typing
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

#: The levels of stored data, by release: 0.1.0 has 2, 0.2.0 has 4, 0.3.0 has 6, 0.4.0 has 7, 0.5.0 has 9, 0.6.0 has 10,
#: 0.7.0 has 11 and 0.8.0 has 12. Development builds wrote the other levels. `server/state/replay_rules.py` says how
#: they differ.
#: 12:
#:    The `hash` of a token's block. `acl.delete-method` leaves none of the method's tokens, or is refused.
#:    `check_revocations` and `revoked` in the RPC methods of a restore.
#:    The health guard is off without stored settings. The query `intention.of-caller`.
#:    The default policies in a server's hello, and `ca_proof` in a newcomer's.
#:    `RouteDefaults` of proxy-defaults and service-defaults.
#:    `CORS`, `ClientNetworks`, `MaxRequestBytes` and `Compress` in routes. An older agent gets the restricted rules
#:    without their services.
#:    The command `lock.take-all`, and the `semaphore` of a closed lock. Closed locks have a longer time.
#:    A restore, an undo or a write of a semaphore gives a closed lock or slot to nobody.
#:    The base of a read in a "fetch".
#:    `expected_statuses` of a check that an agent stores.
#:    The journal's NOTE records, which have the outcomes of writes.
LEVEL = 12
#: The level of release 0.1.0: the default of stored fields, and the level at which every cluster starts.
FIRST_LEVEL = 2
#: The lowest feature level of any node, linked site, hold or running cluster: that of OLDEST_RELEASE. A release may
#: raise it, at most to the level of the previous release. Stored data of lower levels still opens.
OLDEST_LEVEL = 11
OLDEST_RELEASE = "0.7.0"
UPGRADE_REMEDY = (
    f"Either upgrade all nodes to {OLDEST_RELEASE} first and remove any max_feature_level below {OLDEST_LEVEL}, or stop"
    " all older nodes, servers first, and start them with the new release (docs/operate/upgrade-from-old-releases.md)"
)

VERSION_CHARS_MAX = 64
WHERE_CHARS_MAX = 256


class Hold(NamedTuple):
    """A node's `max_feature_level`. `where` is the position in a file, or the flag, that sets it."""

    level: int
    where: str = ""

    def __str__(self) -> str:
        return f"max_feature_level = {self.level}" + (f" ({self.where})" if self.where else "")

    def hello_fields(self, in_force: int) -> dict[str, object]:
        """Return a held server's part of its hello, in a cluster at the level `in_force`.

        `level` is the one that the server allows, which its peers compare with their OLDEST_LEVEL.
        """
        return {
            "level": max(self.level, in_force),
            "supported_level": LEVEL,
            "hold": (self.level, self.where[-WHERE_CHARS_MAX:]),
        }


@dataclass(frozen=True, slots=True)
class Since:
    """Marks the feature level that added a command's or row's field: `port: Annotated[int, Since(4)] = 0`."""

    level: int


@functools.cache
def newer_fields(cls: type) -> Mapping[str, int]:
    """Return the fields of a command or row that older versions lack, each with its feature level."""
    hints = typing.get_type_hints(cls, include_extras=True)
    return {
        name: mark.level
        for name, hint in hints.items()
        for mark in getattr(hint, "__metadata__", ())
        if isinstance(mark, Since)
    }


@functools.cache
def width_at(row: Any, level: int) -> int | None:
    """Return how many fields a row type has at this feature level, or None if it has all its current fields.

    New fields are always added at the end of a row, so the count identifies the fields. The result is also None if
    `row` is not a type, because some tables have no row type.
    """
    newer = newer_fields(row) if isinstance(row, type) else {}
    unknown = sum(since > level for since in newer.values())
    return len(row._fields) - unknown if unknown else None


class Needs:
    """The minimum feature levels of commands and their fields.

    `kind in needs` is true if that command, or one of its fields, needs more than OLDEST_LEVEL, or if it has nested
    commands. The levels come from the command classes:

    - `since` is the level of the command itself, and a `Since` annotation is the level of a field.
    - `maps` gives the row type of each field that holds a row as a map, or a list of such maps.
    - `made_of` names the field that holds nested commands, each as (kind, fields).
    """

    def __init__(self, commands: Iterable[Any]) -> None:
        #: kind -> feature ("" is the command itself, "service.port" a row's field) -> level
        self.newer: dict[str, dict[str, int]] = {}
        self._made_of: dict[str, str] = {}
        for command in commands:
            if hasattr(command, "made_of"):
                self._made_of[command.kind] = command.made_of
            levels = {"": getattr(command, "since", OLDEST_LEVEL), **newer_fields(command)}
            for name, row in getattr(command, "maps", {}).items():
                levels |= {f"{name}.{field}": level for field, level in newer_fields(row).items()}
            newer = {what: level for what, level in levels.items() if level > OLDEST_LEVEL}
            if newer or command.kind in self._made_of:
                self.newer[command.kind] = newer

    def __contains__(self, kind: object) -> bool:
        return kind in self.newer

    def level(self, kind: str, args: Mapping[str, Any], at_least: int = OLDEST_LEVEL) -> int:
        """Return the feature level that a command needs. `args` are its encoded fields, without defaults.

        Pass the available level as `at_least`, so that the features up to that level are not searched for.
        """
        needed = max(at_least, OLDEST_LEVEL)
        newer = self.newer.get(kind)
        if newer is None:
            return needed
        for what, level in newer.items():
            if level > needed and _is_used(what, args):
                needed = level
        if kind in self._made_of:
            for part_kind, part_args in args.get(self._made_of[kind], ()):
                needed = self.level(part_kind, part_args, needed)
        return needed


def _is_used(what: str, args: Mapping[str, object]) -> bool:
    """Return True if a command with these arguments uses a feature.

    `what` names the feature: "" for the command itself, a field's name, or "field.subfield" for a field of a nested
    row.
    """
    name, _, field = what.partition(".")
    if not field:
        return not name or name in args
    value = args.get(name)
    rows = value if isinstance(value, (tuple, list)) else (value,)
    return any(isinstance(row, dict) and field in row for row in rows)


def outdated_peer(name: str, hello: Mapping[str, object]) -> str:
    """Describe a peer whose hello announces a level below OLDEST_LEVEL, or return "" for a supported peer.

    A held server announces its hold there. The cluster's own level does not matter, so a new cluster is supported.
    """
    level = hello.get("level")
    level = level if type(level) is int else 1
    if level >= OLDEST_LEVEL:
        return ""
    release = version_in(hello) or "an unknown release"
    hold = hold_in(hello)
    return f"{name} runs {release} with {hold}" if hold else f"{name} runs {release}, at feature level {level}"


def unsupported(outdated: str) -> str:
    """Return the message that refuses a node or a site. `outdated` names it, with its release or level."""
    return f"{outdated}, but feature level {OLDEST_LEVEL} is the oldest that is supported. {UPGRADE_REMEDY}"


def is_outdated_release(version: str) -> bool:
    """Return whether a version precedes OLDEST_RELEASE. An unknown version does not."""
    found = re.match(r"(\d{1,9})\.(\d{1,9})\.(\d{1,9})(\.dev)?", version)
    if found is None:
        return False
    release = tuple(map(int, found.groups()[:3]))
    oldest = tuple(map(int, OLDEST_RELEASE.split(".")))
    return release < oldest or (release == oldest and found[4] is not None)


def level_in(hello: Mapping[str, object]) -> int:
    """Return the feature level that a peer's version supports, whether or not the peer is held."""
    level = hello.get("supported_level", hello.get("level", 1))
    return level if type(level) is int else 1


def hold_in(hello: Mapping[str, object]) -> Hold | None:
    """Return the `max_feature_level` in a server's hello, if it has one."""
    match hello.get("hold"):
        case (int(level), str(where), *_):
            return Hold(level, where[-WHERE_CHARS_MAX:] if where.isprintable() else "")
    return None


def version_in(hello: Mapping[str, object]) -> str:
    """Return the version in a peer's hello, or "" if it is not a displayable string."""
    version = hello.get("version", "")
    if type(version) is str and len(version) <= VERSION_CHARS_MAX and version.isprintable():
        return version
    return ""
