"""What the servers of this cluster can do together: who announces which level, and what that keeps out of the log.

`raise_it` is a duty of the leader; `check` stands before the log, and `refusal` before the doors of each server. It all
follows from the list of servers, from their hellos and from the level in force. So every server can say why something
has to wait.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, Protocol

from rostra import __version__
from rostra.runtime.log import get
from rostra.server.state.cluster import RaiseLevel
from rostra.server.state.protocols import Command, Result_co
from rostra.server.state.required_level import NEEDS
from rostra.server.state.store import Store
from rostra.wire.errors import Conflict
from rostra.wire.feature_level import FIRST_LEVEL, LEVEL
from rostra.wire.methods.raft import Feature, Features, ServerLevel

log = get("level")


class Announced(NamedTuple):
    """A server of the list. Level 0: it cannot be asked now, and may come back as any version."""

    name: str
    version: str
    level: int


class Node(Protocol):
    """This server: a `ServerNode`."""

    node_id: str
    store: Store
    raft: Any

    @property
    def peer(self) -> Callable[[str], Any]: ...

    async def own_write(self, command: Command[Result_co], *, hold_s: float) -> Result_co: ...


class ClusterLevel:
    """As one server sees it."""

    def __init__(self, node: Node) -> None:
        self._node = node

    @property
    def in_force(self) -> int:
        return self._node.store.tables.level

    def announced(self) -> list[Announced]:
        """What each server of the list says that it knows, by name."""
        found, node = [], self._node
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
        """On the leader: what all servers know is in force. Raises as a write does."""
        common, before = self._common(), self.in_force
        if common > before and common >= RaiseLevel.since:
            await self._node.own_write(RaiseLevel(level=common), hold_s=2)
            log.info("feature level raised", now=common, before=before)

    def _common(self) -> int:
        """The highest level that every server knows; 0 while one cannot be asked."""
        return min((server.level for server in self.announced()), default=0)

    def check(self, kind: str, args: Mapping[str, Any]) -> None:
        """On the leader, before the log: raises Conflict where a server could not apply this command."""
        if kind == RaiseLevel.kind:  # it puts a level in force: what counts is what the servers say now
            needed, allowed = args["level"], self._common()
            if allowed < RaiseLevel.since:
                raise self.too_early(kind, RaiseLevel.since)
        else:
            needed, allowed = NEEDS.level(kind, args), self.in_force
        if needed > allowed:
            raise self.too_early(kind, needed)

    def too_early(self, kind: str, needed: int) -> Conflict:
        return Conflict(f"{kind} needs level {needed}, this cluster is at {self.in_force}: {self._obstacles(needed)}")

    def _obstacles(self, level: int) -> str:
        """Which servers keep that level from being in force, and what to do."""
        reasons = [
            f"{s.name} runs {_shown(s.version)}, which supports feature level {s.level}: upgrade it"
            if s.level
            else f"{s.name} cannot be reached: start it, or remove it from the cluster"
            for s in self.announced()
            if s.level < level
        ]
        return "; ".join(reasons) or "all servers support it, and the leader is about to raise the feature level"

    def refusal(self, name: str, version: str, level: int) -> str:
        """Why a server that announces this can take no part, or ""."""
        if level >= self.in_force:
            return ""
        if level < FIRST_LEVEL and self.in_force == FIRST_LEVEL:
            # Such a server cannot apply all that later ones write, even at the first level: no rolling upgrade.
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
        """{level, wanted, servers, features: [{name, level, in_force, reason}]}: all that 0.1.0 did not have."""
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
