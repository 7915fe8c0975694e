"""One leader's right to change the migration's state.

`server/migration/__init__.py` defines the terms.
"""

from collections.abc import Iterable

from rostra.runtime.observability.log import get
from rostra.server.node.server_node import ServerNode
from rostra.server.state.engine.protocols import Command
from rostra.server.state.transfer.migration import ClaimMigration, MigrationRow, NoteMigration, current_migration
from rostra.wire.errors import NoLeader
from rostra.wire.methods.migration import DELETED

log = get("migration")

BYPASSED_MAX = 1000
_LOGGED_MAX = 20


class Writer:
    """Writes commands during one Raft term. When a write returns, this server's own tables show it."""

    def __init__(self, node: ServerNode) -> None:
        self.node = node
        self.claim = -1
        self._term = self._led_term()

    def _led_term(self) -> int:
        raft = self.node.raft
        return raft.term if raft is not None and raft.is_leader else 0

    @property
    def is_leading(self) -> bool:
        return 0 < self._term == self._led_term()

    @property
    def row(self) -> MigrationRow:
        return current_migration(self.node.tables)

    @property
    def bypassed_names(self) -> list[str]:
        return [name.removeprefix(DELETED) for name in self.row.bypassed]

    async def write[Result](self, command: Command[Result]) -> Result:
        if self.is_leading:
            result = await self.node.own_write(command, hold_s=2)
            if self.is_leading:
                return result
        raise NoLeader

    async def claim_again(self) -> None:
        """Settle all earlier commands: each has now been applied, or will be refused."""
        self.claim = -1
        self.claim = await self.write(ClaimMigration())

    async def confirm(self) -> None:
        """Raise RostraError unless this was still the writer at some time after the call."""
        await self.node.barrier("consistent")
        current_migration(self.node.tables, self.claim)

    async def note_bypassed(self, names: Iterable[str]) -> None:
        known = self.row.bypassed
        new = sorted(set(names).difference(known))[: BYPASSED_MAX - len(known)]
        if new:
            log.warn("a write to Consul has bypassed Rostra", first=new[0], count=len(new))
            await self.write(NoteMigration(self.claim, bypassed=(*known, *new)))


def log_overwritten(names: list[str]) -> None:
    """Report the differences of which a new leader cannot tell whether they were made in Rostra or in Consul."""
    if names:
        first = ", ".join(name[:200] for name in names[:_LOGGED_MAX])
        log.warn("overwriting data that may have been changed directly in Consul", first=first, count=len(names))
