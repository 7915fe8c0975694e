"""The cluster's feature level, which keeps new kinds of commands out of the Raft log until every server can apply them.

Each version supports features up to some level, and a server announces that level when it connects to another. The
leader calls `raise_it` periodically, and `check` before it appends a command. Every server calls `refusal` to turn away
servers below the level in force. These methods depend only on the Raft configuration, the announced levels and the
cluster's current level, so any server can explain why a feature is not available yet.

A server with `max_feature_level` holds the whole cluster at that level, as a server of an older version does.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple, Protocol

from rostra import __version__
from rostra.acl.templates import needs_level_12
from rostra.mesh.entries import field_of_level_12
from rostra.runtime.observability import conditions
from rostra.runtime.observability.log import get
from rostra.server.raft.log import RaftLog
from rostra.server.state.engine.protocols import Command
from rostra.server.state.membership.cluster import RaiseLevel
from rostra.server.state.mesh.config_entry import ChangeEntries
from rostra.server.state.required_level import NEEDS
from rostra.server.state.store import StoreLookups
from rostra.wire.errors import Conflict
from rostra.wire.feature_level import LEVEL, OLDEST_LEVEL, Hold, hold_in
from rostra.wire.methods.raft import Feature, Features, ServerLevel
from rostra.wire.reasons import Reason
from rostra.wire.rpc import RpcClient

log = get("level")

HOLD_PART = "max_feature_level"
REPORT_EVERY_S = 1.0


class Announced(NamedTuple):
    """The version and feature level that a server announces.

    Level 0 means that the server is unreachable, so nothing is known about the version that it will run next.
    """

    name: str
    version: str
    level: int
    hold: Hold | None = None

    @property
    def allowed(self) -> int:
        """The highest feature level to which this server lets the cluster rise."""
        return min(self.level, self.hold.level) if self.hold else self.level

    def obstacle(self, needed: int) -> str:
        """Explain why this server does not allow a feature level, and what to do about it."""
        if not self.level:
            return f"{self.name} cannot be reached: start it with a supported release, or remove it from the cluster"
        if self.level < needed:
            return f"{self.name} runs {_shown(self.version)}, which supports feature level {self.level}: upgrade it"
        return f"{self.name} has {self.hold}: remove the setting and restart it"


class Node(Protocol):
    """The part of `ServerNode` that the feature gate uses."""

    node_id: str
    store: StoreLookups
    raft: RaftLog | None

    @property
    def peer(self) -> Callable[[str], RpcClient | None]: ...

    async def own_write[Result](self, command: Command[Result], *, hold_s: float) -> Result: ...


class ClusterLevel:
    """The cluster's feature level, as one server sees it."""

    def __init__(self, node: Node, hold: Hold | None = None) -> None:
        self.hold = hold
        self._node = node

    @property
    def in_force(self) -> int:
        return self._node.store.tables.level

    def hello_fields(self) -> dict[str, object]:
        return self.hold.hello_fields(self.in_force) if self.hold else {}

    def announced(self) -> list[Announced]:
        """Return the feature level that each server announces, sorted by name."""
        found = []
        node = self._node
        for member in node.raft.members if node.raft is not None else ():
            peer = node.peer(member.id)
            if member.id == node.node_id:
                found.append(Announced(member.name, __version__, LEVEL, self.hold))
            elif peer is not None and peer.open:
                found.append(Announced(member.name, peer.version, peer.level, hold_in(peer.hello)))
            else:
                found.append(Announced(member.name, "", 0))
        return sorted(found)

    async def raise_it(self) -> bool:
        """Raise the cluster's feature level to the highest that all servers allow.

        Runs on the leader. Return whether a server still allows a higher level. Raises RostraError if the write fails.
        """
        common = self._common()
        before = self.in_force
        if common > before:
            await self._node.own_write(RaiseLevel(level=common), hold_s=2)
            log.info("feature level raised", now=common, before=before)
        return any(server.allowed > self.in_force for server in self.announced())

    def _common(self) -> int:
        """Return the highest feature level that every server allows.

        An unreachable server allows OLDEST_LEVEL, because it cannot connect again with a lower one.
        """
        return max(OLDEST_LEVEL, min((server.allowed for server in self.announced()), default=0))

    def check(self, kind: str, args: Mapping[str, Any]) -> None:
        """Raise Conflict if some server could not apply this command. The leader calls this before appending it."""
        if kind == RaiseLevel.kind:  # this command raises the level, so check what the servers announce now
            needed = args["level"]
            allowed = self._common()
        else:
            allowed = self.in_force
            needed = NEEDS.level(kind, args, at_least=allowed)
        if needed > allowed:
            raise self.too_early(kind, needed)

    def check_entries(self, command: ChangeEntries) -> None:
        """Raise Conflict if an entry has a field that some server lacks. `before_log` must have decoded the entries."""
        for entry in command.writes:
            if field := field_of_level_12(entry):
                self.check_replicated(f"{entry['Kind']}/{entry['Name']}: {field}", 12)

    def check_identities(self, identities: Iterable[tuple[str, str]]) -> None:
        """Raise Conflict if some server would refuse one of these pairs of a template and a name."""
        for template, name in identities:
            if needs_level_12(template, name):
                self.check_replicated(f'an identity for the node "{name}"', 12)

    def check_replicated(self, feature: str, needed: int) -> None:
        """Raise Conflict unless this cluster and its secondary datacenters have a feature level.

        A secondary stops replicating at data that it cannot store, and would then miss revocations.
        """
        if needed > self.in_force:
            raise self.too_early(feature, needed)
        tables = self._node.store.tables
        for link in tables.links.rows.values():
            if link.is_datacenter and link.primary == tables.cluster.rows[""].datacenter and link.level < needed:
                raise Conflict(
                    f"{feature} needs level {needed}, and the secondary datacenter {link.name} is at {link.level}:"
                    " finish its upgrade first"
                )

    def too_early(self, kind: str, needed: int) -> Conflict:
        return Conflict(
            f"{kind} needs level {needed}, this cluster is at {self.in_force}: {self._obstacles(needed)}",
            Reason.LEVEL_TOO_LOW,
        )

    def _obstacles(self, level: int) -> str:
        """Explain which servers hold back a feature level, and what to do about it."""
        reasons = [server.obstacle(level) for server in self.announced() if server.allowed < level]
        return "; ".join(reasons) or "all servers support it, and the leader is about to raise the feature level"

    def refusal(self, name: str, version: str, level: int, hold: Hold | None = None) -> str:
        """Return why a server with this version and feature level is too old for the cluster, or "" if it is not.

        Pass `hold` only for a server that asks to be admitted. The setting never costs the cluster a member.
        """
        if hold and hold.level < self.in_force <= level:
            return f"{name} has {hold}, and this cluster is at {self.in_force}: remove the setting and restart it"
        if level >= self.in_force:
            return ""
        return (
            f"{name} runs {_shown(version)}, which supports feature level {level},"
            f" and this cluster is at {self.in_force}: install"
            f" {__version__} or a newer version on it"
        )

    async def keep_reporting_hold(self) -> None:
        while True:
            self.report_hold()
            await asyncio.sleep(REPORT_EVERY_S)

    def report_hold(self) -> None:
        """Show this server's `max_feature_level` as a condition, which is critical if it was set too late."""
        if self.hold is None:
            return
        if self.hold.level < self.in_force:
            conditions.report(
                HOLD_PART,
                f"{self.hold} is below the cluster's feature level {self.in_force}, which never falls:"
                f" a release of level {self.hold.level} cannot read this server's data",
                f"Remove the setting or set it to {self.in_force}, and restart the server. To return to that release,"
                " rebuild the cluster from an older snapshot (docs/operate/upgrade.md).",
                is_critical=True,
            )
            return
        problem = f"the feature level is held by {self.hold}"
        if others := [server.name for server in self.announced() if server.allowed > self.hold.level]:
            problem += f", but not on {', '.join(others)}: it rises if the held servers are removed from the cluster"
        remedy = "To finish the upgrade, remove the setting on every node, and restart them one at a time."
        if conditions.record(HOLD_PART, problem, remedy):
            log.info("feature level is held", max_feature_level=self.hold.level, not_held=",".join(others))

    def describe(self) -> Features:
        """Return the cluster's feature level, each server's level, and the availability of each feature above
        OLDEST_LEVEL.

        `wanted` in the result is the highest level that this server supports. An unavailable feature comes with the
        reason.
        """
        in_force = self.in_force
        features: list[Feature] = [
            {
                "name": f"{kind}.{part}" if part else kind,
                "level": needed,
                "in_force": needed <= in_force,
                "reason": "" if needed <= in_force else self._obstacles(needed),
            }
            for kind, parts in NEEDS.newer.items()
            for part, needed in parts.items()
        ]
        servers = [
            ServerLevel(name=name, version=version, level=level, max_level=hold.level if hold else 0)
            for name, version, level, hold in self.announced()
        ]
        return {"level": in_force, "wanted": LEVEL, "servers": servers, "features": features}


def _shown(version: str) -> str:
    return version or "an older version"
