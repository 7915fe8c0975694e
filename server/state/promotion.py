"""The commands that change a site's primary: by promotion, by handover, or by following another site.

A *handover* moves the primary to a follower without loss. The primary suspends the writes that it owns, and steps down
only if the follower has stored its last change. That test is part of the command, so no write can come between the two.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, NamedTuple

from rostra.mesh.entries import KINDS
from rostra.server.state.primary import PrimaryRow, put_primary
from rostra.server.state.resource import Resource, Table
from rostra.server.state.transaction import ServerCommand, Tables, Tx, watch_key_index
from rostra.wire.errors import Conflict, NoLeader


class HandoverRow(NamedTuple):
    """A handover that waits for `successor` to catch up. If it is abandoned, writes resume at `until_ms`."""

    successor: str
    until_ms: int


@dataclass(frozen=True, slots=True)
class ChangePrimary(ServerCommand):
    """Recognize another primary, if the site's `PrimaryRow` is still `expected`. An empty `expected` means no row."""

    kind: ClassVar[str] = "primary.change"
    since: ClassVar[int] = 5
    expected: tuple[str | int, ...]
    datacenter: str
    federation_id: str
    epoch: int

    def apply(self, tx: Tx) -> bool:
        """Return True if the site now recognizes that primary."""
        old, new = tx.tables.primary.get("") or (), PrimaryRow(self.datacenter, self.federation_id, self.epoch)
        if old == tuple(self.expected):
            _change(tx, new)
        return tx.tables.primary.get("") == new


@dataclass(frozen=True, slots=True)
class HandOver(ServerCommand):
    """Make this primary follow `successor` in the next epoch, if `index` covers every replicated change.

    Otherwise, suspend such changes until `until_ms`.
    """

    kind: ClassVar[str] = "primary.hand-over"
    since: ClassVar[int] = 5
    successor: str
    federation_id: str
    epoch: int
    index: int
    until_ms: int

    def apply(self, tx: Tx) -> bool:
        """Return True once this site has stepped down. Raises Conflict."""
        tables = tx.tables
        own, site = tables.primary.get(""), tables.cluster.rows[""].datacenter
        new = PrimaryRow(self.successor, self.federation_id, self.epoch + 1)
        if own == new:
            return True
        if own != (site, self.federation_id, self.epoch):
            raise Conflict(f"{site} is not the primary of epoch {self.epoch}, so it cannot hand over")
        if self.index < last_replicated_change(tables):
            tx.put(tables.handover, "", HandoverRow(self.successor, self.until_ms))
            return False
        _change(tx, new)
        return True


def last_replicated_change(tables: Tables) -> int:
    """Return an index at or after the last change of anything that followers replicate."""
    watch_keys = ("table:acl", "table:intentions", *(f"table:{kind}" for kind in KINDS))
    return max(tables.replaced.rows.get("", 1), *(watch_key_index(tables, key) for key in watch_keys))


def check_not_handing_over(tables: Tables, now_ms: int) -> None:
    """Raise NoLeader during a handover, so that the client retries its write, which then goes to the new primary."""
    row = tables.handover.get("")
    if row is not None and now_ms < row.until_ms:
        raise NoLeader(f"this datacenter is handing the primary role over to {row.successor}; nothing was done")


def _change(tx: Tx, primary: PrimaryRow) -> None:
    tx.delete(tx.tables.handover, "")
    put_primary(tx, primary)


class PromotionResource(Resource, commands=(ChangePrimary, HandOver)):
    def declare(self) -> None:
        self.handover: Table[str, HandoverRow] = Table("handover", HandoverRow, key=lambda _: "", stays=True)  # one row
