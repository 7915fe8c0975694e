"""The cluster's feature level, which keeps new kinds of commands out of the Raft log until every server can apply them.

Each version supports features up to some level, and a server announces that level when it connects to another. The
leader calls `raise_it` periodically, and `check` before it appends a command. Every server calls `refusal` to turn away
servers that are too old. These methods depend only on the Raft configuration, the announced levels and the cluster's
current level, so any server can explain why a feature is not available yet.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, Protocol

from rostra import __version__
from rostra.runtime.log import get
from rostra.server.raft.log import RaftLog
from rostra.server.state.cluster import RaiseLevel
from rostra.server.state.protocols import Command, Result_co
from rostra.server.state.required_level import NEEDS
from rostra.server.state.store import Store
from rostra.wire.errors import Conflict
from rostra.wire.feature_level import FIRST_LEVEL, LEVEL
from rostra.wire.methods.raft import Feature, Features, ServerLevel
from rostra.wire.reasons import Reason
from rostra.wire.rpc import RpcClient

log = get("level")


class Announced(NamedTuple):
    """The version and feature level that a server announces.

    Level 0 means that the server is unreachable, so nothing is known about the version that it will run next.
    """

    name: str
    version: str
    level: int


class Node(Protocol):
    """The part of `ServerNode` that the feature gate uses."""

    node_id: str
    store: Store
    raft: RaftLog | None

    @property
    def peer(self) -> Callable[[str], RpcClient | None]: ...

    async def own_write(self, command: Command[Result_co], *, hold_s: float) -> Result_co: ...


class ClusterLevel:
    """The cluster's feature level, as one server sees it."""

    def __init__(self, node: Node) -> None:
        self._node = node

    @property
    def in_force(self) -> int:
        return self._node.store.tables.level

    def announced(self) -> list[Announced]:
        """Return the feature level that each server announces, sorted by name."""
        found = []
        node = self._node
        for member in node.raft.members if node.raft is not None else ():
            peer = node.peer(member.id)
            if member.id == node.node_id:
                found.append(Announced(member.name, __version__, LEVEL))
            elif peer is not None and peer.open:
                found.append(Announced(member.name, peer.version, peer.level))
            else:
                found.append(Announced(member.name, "", 0))
        return sorted(found)

    async def raise_it(self) -> None:
        """Raise the cluster's feature level to the highest that all servers support.

        Runs on the leader. Raises RostraError if the write fails.
        """
        common = self._common()
        before = self.in_force
        if common > before and common >= RaiseLevel.since:
            await self._node.own_write(RaiseLevel(level=common), hold_s=2)
            log.info("feature level raised", now=common, before=before)

    def _common(self) -> int:
        """Return the highest feature level that every server supports, or 0 while one is unreachable."""
        return min((server.level for server in self.announced()), default=0)

    def check(self, kind: str, args: Mapping[str, Any]) -> None:
        """Raise Conflict if some server could not apply this command. The leader calls this before appending it."""
        if kind == RaiseLevel.kind:  # this command raises the level, so check what the servers announce now
            needed = args["level"]
            allowed = self._common()
            if allowed < RaiseLevel.since:
                raise self.too_early(kind, RaiseLevel.since)
        else:
            needed = NEEDS.level(kind, args)
            allowed = self.in_force
        if needed > allowed:
            raise self.too_early(kind, needed)

    def too_early(self, kind: str, needed: int) -> Conflict:
        return Conflict(
            f"{kind} needs level {needed}, this cluster is at {self.in_force}: {self._obstacles(needed)}",
            Reason.LEVEL_TOO_LOW,
        )

    def _obstacles(self, level: int) -> str:
        """Explain which servers hold back a feature level, and what to do about it."""
        reasons = [
            f"{s.name} runs {_shown(s.version)}, which supports feature level {s.level}: upgrade it"
            if s.level
            else f"{s.name} cannot be reached: start it, or remove it from the cluster"
            for s in self.announced()
            if s.level < level
        ]
        return "; ".join(reasons) or "all servers support it, and the leader is about to raise the feature level"

    def refusal(self, name: str, version: str, level: int) -> str:
        """Return why a server with this version and feature level is too old for the cluster, or "" if it is not."""
        if level >= self.in_force:
            return ""
        if level < FIRST_LEVEL and self.in_force == FIRST_LEVEL:
            # Such a server cannot apply everything that later versions write, even at level 1, so a rolling upgrade is
            # impossible.
            return (
                f"{name} runs a build with feature level {level}, which cannot share a cluster with {__version__}:"
                " stop all servers, upgrade them, and start them together (their data is kept)"
            )
        return (
            f"{name} runs {_shown(version)}, which supports feature level {level},"
            f" and this cluster is at {self.in_force}: install"
            f" {__version__} or a newer version on it"
        )

    def describe(self) -> Features:
        """Return the cluster's feature level, each server's level, and the availability of each feature added after
        0.1.0.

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
        servers = [ServerLevel(name=one.name, version=one.version, level=one.level) for one in self.announced()]
        return {"level": in_force, "wanted": LEVEL, "servers": servers, "features": features}


def _shown(version: str) -> str:
    return version or "an older version"
