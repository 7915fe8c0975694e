"""The commands that change a site's primary: by promotion, by handover, or by following another site.

A *handover* moves the primary to a secondary without loss. The primary first suspends the writes that it owns, so that
its leader appends none behind `HandOver`. That command steps down only if the secondary has stored the last change.
"""

from typing import ClassVar, NamedTuple

from msgspec import Struct

from rostra.server.state import replay_rules
from rostra.server.state.access.workload_tokens import LocalizeTokens
from rostra.server.state.engine.effects import HandoverChanged
from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.transaction import ServerCommand, Tables, Tx
from rostra.server.state.federation.lineage import (
    AcceptPosition,
    Span,
    last_replicated_change,
    lineage_of,
    new_span,
    stored_lineage,
)
from rostra.server.state.federation.primary import PrimaryRow, followed, put_primary
from rostra.server.state.federation.terms import BeginTerm
from rostra.wire.errors import Conflict, NoLeader


class HandoverRow(NamedTuple):
    """A handover that waits for `successor` to catch up. `suspension` is the index of its `SuspendWrites`."""

    successor: str
    suspension: int


class ChangePrimary(Struct, ServerCommand, frozen=True):
    """Recognize another primary, if the site's `PrimaryRow` is still `expected`. An empty `expected` means no row.

    If this site becomes the primary, `discarded` has the newer states of other sites that the operator has given up.
    """

    kind: ClassVar[str] = "primary.change"
    expected: tuple[str | int, ...]
    datacenter: str
    federation_id: str
    epoch: int
    discarded: tuple[Span, ...] = ()

    def apply(self, tx: Tx) -> bool:
        """Return True if the site now recognizes that primary."""
        old = tx.tables.primary.get("") or ()
        new = PrimaryRow(self.datacenter, self.federation_id, self.epoch)
        if old == tuple(self.expected):
            _change(tx, new, self.discarded)
        return tx.tables.primary.get("") == new


class SuspendWrites(Struct, ServerCommand, frozen=True):
    """Begin or prolong a handover to `successor`, if this site is the primary of this epoch."""

    kind: ClassVar[str] = "primary.suspend-writes"
    successor: str
    federation_id: str
    epoch: int

    def apply(self, tx: Tx) -> int:
        """Return the index of the suspension. Raises Conflict."""
        site = tx.tables.cluster.rows[""].datacenter
        if tx.tables.primary.get("") != (site, self.federation_id, self.epoch):
            raise Conflict(f"{site} is not the primary of epoch {self.epoch}")
        tx.put(tx.tables.handover, "", HandoverRow(self.successor, tx.index))
        tx.effect(HandoverChanged())
        return tx.index


class ResumeWrites(Struct, ServerCommand, frozen=True):
    """Abandon the handover that began at the index `suspension`."""

    kind: ClassVar[str] = "primary.resume-writes"
    suspension: int

    def apply(self, tx: Tx) -> bool:
        """Return False if that handover has ended or was prolonged."""
        row = tx.tables.handover.get("")
        return row is not None and row.suspension == self.suspension and tx.delete(tx.tables.handover, "") is not None


class HandOver(Struct, ServerCommand, frozen=True):
    """Follow the successor of the handover `suspension` in the next epoch, if `stored` covers every change.

    `stored` is this site's index up to which the successor has replicated.
    """

    kind: ClassVar[str] = "primary.hand-over"
    suspension: int
    stored: int

    def apply(self, tx: Tx) -> bool:
        """Return True if this site has stepped down."""
        tables = tx.tables
        row = tables.handover.get("")
        if row is None or row.suspension != self.suspension or self.stored < last_replicated_change(tables):
            return False
        own = tables.primary.rows[""]
        successor = PrimaryRow(row.successor, own.federation_id, own.epoch + 1)
        _change(tx, successor)
        link = tables.links.get(row.successor)
        if link is not None and link.level < replay_rules.SUCCESSOR_POSITION <= tables.level:
            AcceptPosition((successor, 0), b"").apply(tx)  # it has every change, but no lineage to show that
        return True


def check_not_handing_over(tables: Tables) -> None:
    """Raise NoLeader during a handover, so that the write is retried, and is certainly not done if that fails."""
    if (row := tables.handover.get("")) is not None:
        raise NoLeader(f"this datacenter is handing the primary role over to {row.successor}; nothing was done")


def _change(tx: Tx, primary: PrimaryRow, discarded: tuple[Span, ...] = ()) -> None:
    tables = tx.tables
    if tables.level >= replay_rules.PROMOTION_LINEAGE:
        position, spans, _, terms = lineage_of(tables, tx.index)
        if primary.datacenter == tables.cluster.rows[""].datacenter:
            tx.put(tables.lineage, "", new_span((*spans, *discarded), tx.index, terms))
        elif not followed(tables):
            tx.put(tables.lineage, "", stored_lineage(tables)._replace(position=position, spans=spans, terms=terms))
    tx.delete(tables.handover, "")
    put_primary(tx, primary)


class PromotionResource(
    Resource, commands=(ChangePrimary, SuspendWrites, ResumeWrites, HandOver, LocalizeTokens, BeginTerm)
):
    def declare(self) -> None:
        self.handover: Table[str, HandoverRow] = Table("handover", HandoverRow, key=lambda _: "", stays=True)  # one row
