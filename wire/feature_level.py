"""Feature levels: one number that says which commands and fields a version of Rostra supports.

Every node announces its level in the hello, the first frame of a connection. A server must apply every Raft log entry,
and stops if it meets an unknown command. So each new command and field declares its minimum level. A cluster has a
current level (`ClusterRow.level`) that all its servers support, and the leader refuses commands that need a higher one.
Raise LEVEL once per release that adds a command or field.

The setting `max_feature_level` *holds* a node at a level, so that a release of that level can still read its data.
"""

from __future__ import annotations

import functools
import inspect
import typing
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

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
#: 5: links to other datacenters, and following a primary.
#:    Imported services, and the trust bundles of linked sites.
#:    Peerings, and `Peer` in a prepared query's `Failover.Targets`.
#:    The verb "fetch", a barrier with a batch of reads.
#: 6: a site records whether it is independent, and which history of the primary's data it has.
#:    The removal of a link withdraws the links that it introduced.
#:    Errors have a reason, in RPC frames and in the stored results of writes.
#:    The query `acl.index`.
#:    Peers' intentions keep the `JWT` of an entry whose last other source is deleted.
#:    The command `state.raise-index`.
#:    The history of versions, with its commands and queries. `cas` in the commands of intentions.
#:    The RPC methods of the timeline, and a time range for the audit log.
#:    The field `is_restored` of `acl.set-policy`.
#:    The live migration from Consul.
#: 7: `feature_level` in the card of a linked site.
#:    ACL policies of more than 65,536 characters.
#:    The verb "applied" between servers.
#:    Progress chunks before the status of a read of another datacenter.
#:    The query `catalog.counts`.
#:    The command `acl.localize-tokens`.
#:    The `subject` of a login's token, which also follows the actor of the token's writes.
#:    The command `history.undo`, the RPC methods of the history, and the extent of a write in its versions.
#:    `is_exact` of `history.purge`. A restore keeps the prefixes that have history.
#:    The templated policy `builtin/nomad-client` without a name.
#:    `owns_ports` and `moved_ports` in an attached host's `consul-agent.json`.
#: 8:
#:    The RPC methods `own-node.*`, and the state of each row of `refusals.list`.
#:    The commands `departure.*`, a member's reconnect timeout and absence, and the RPC method `member.usage`.
#:    `CloseStaleConnections` of a service-resolver.
#:    Signals raise the indexes of empty KV listings, and of the lists of services and checks.
#:    The RPC methods `host-denies.*`.
#:    The `intermediates` of a linked site's trust bundle.
#:    The command `lineage.begin-term`, and the `terms` of a lineage. `with_policies` of `acl.localize-tokens`.
#:    The RPC method `raft.checksums`. The role `client-only` in node certificates.
#:    Routes that wait for a protocol. Zeros in the `Consecutive` fields of a `PassiveHealthCheck`.
#:    `Word` and `AllowPreflight` in JWT requirements.
#: 9:
#:    The RPC methods `refused-traffic.*`.
#:    The RPC method `member.revoke-previous`, and the report of `member.revoke`.
#:    A restore gives no two nodes one ID. `migration.import` raises the minimum index of KV queries.
#:    A restore keeps the catalog rows that agents own, and settles generated tokens at once.
#: 10:
#:    The commands `failure.*`, and a member's `session_failure_timeout_ms`.
#: 11:
#:    The table of closed locks, and the commands `lock.*`.
#:    A restore closes the locks that change their holder, and keeps the sessions of failed nodes.
#:    The removal of a member with a raised `session_failure_timeout` ends its sessions first.
#:    The barrier mode "lease".
#:    `tags` and `held_for` of the health guard's losses.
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
LEVEL = 12
#: The level of release 0.1.0: the default of commands and fields, and the level at which every cluster starts.
FIRST_LEVEL = 2
#: The lowest feature level of any node, linked site, hold or running cluster: that of OLDEST_RELEASE. A release may
#: raise it, at most to the level of the previous release. Stored data of lower levels still opens.
OLDEST_LEVEL = 11
OLDEST_RELEASE = "0.7.0"
HELD_LEVEL_MIN = OLDEST_LEVEL

#: In a server's hello to a client that has just been upgraded. Older releases ignore it.
PREVIOUS_VERSION_FIELD = "previous_version"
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

        Releases without the setting read only `level`. They take the server for an older one, and so keep the level.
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
    if not any("Since(" in str(inspect.get_annotations(base)) for base in cls.__mro__):
        return {}  # evaluating the annotations of all commands would slow the start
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

    `kind in needs` is true if that command, or one of its fields, needs more than FIRST_LEVEL. The levels come from the
    command classes:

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
            since = getattr(command, "since", FIRST_LEVEL)
            newer = {"": since} if since > FIRST_LEVEL else {}
            newer |= newer_fields(command)
            for name, row in getattr(command, "maps", {}).items():
                newer |= {f"{name}.{field}": level for field, level in newer_fields(row).items()}
            if newer:
                self.newer[command.kind] = newer

    def __contains__(self, kind: object) -> bool:
        return kind in self.newer

    def level(self, kind: str, args: Mapping[str, Any], at_least: int = FIRST_LEVEL) -> int:
        """Return the feature level that a command needs. `args` are its encoded fields, without defaults.

        Pass the available level as `at_least`, so that the features up to that level are not searched for.
        """
        needed = max(at_least, FIRST_LEVEL)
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
