"""The lineage of a site's policies, global tokens, entries and intentions: which earlier states they supersede.

Rows cannot tell a deletion from an object that was never there, so a secondary cannot see from the rows whether its
primary is ahead or behind. It compares lineages instead:

- A *position* is one state of the data: a primary, and an index of that primary's Raft log.
- A *span* is a range of positions. A promotion, a restore and a rebuild each end the current span and begin another.
- A site's data *supersedes* the positions in its spans: it has their changes, or an operator has discarded them.
- A *term* is the time in office of one Raft leader of a primary. A primary that has lost the end of its Raft log uses
  the same indexes again, but in another term (`terms.py`).

A secondary accepts changes only from a primary whose data supersedes the secondary's position.
"""

from collections.abc import Iterable
from typing import Annotated, ClassVar, NamedTuple

from msgspec import Struct

from rostra.mesh.entries import KINDS
from rostra.server.state import replay_rules
from rostra.server.state.engine.effects import PrimaryChanged
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.transaction import ServerCommand, Tx
from rostra.server.state.federation.primary import PrimaryRow, followed
from rostra.wire.feature_level import Since

#: Older spans are dropped. A secondary that was away for so long waits for an operator.
SPANS_MAX = 128
#: The same limit for the terms that have changes.
TERMS_MAX = 128

#: The fields of a `PrimaryRow`.
Writer = tuple[str, str, int]
#: (primary, index)
Position = tuple[Writer, int]
#: (primary, first index, last index, sites). If an operator has discarded changes of the span, it applies only to the
#: sites for which the command listed them. Otherwise `sites` is None.
Span = tuple[Writer, int, int, tuple[str, ...] | None]
#: (the primary's epoch, the time that identifies the term, the index of its last replicated change or 0)
Term = tuple[int, int, int]


class Lineage(NamedTuple):
    """The lineage of one site's data, as it is sent to other sites."""

    position: Position | None = None  # of the newest change that the data has any part of; None: nothing to protect
    spans: tuple[Span, ...] = ()  # oldest first
    #: True if the primary has lost the end of its Raft log, and so uses the index of `position` for another state.
    is_forked: bool = False
    terms: tuple[Term, ...] = ()  # oldest first

    def supersedes(self, other: Lineage, site: str) -> bool:
        """Return True if this data may replace `other`, the data of `site`, without asking an operator."""
        if other.position is None:
            return True
        if other.is_forked or self.lacks_last_change_of(other):
            return discarded(other.position, site) in self.spans
        writer, index = other.position
        return any(
            primary == writer and first <= index <= last and (sites is None or site in sites)
            for primary, first, last, sites in self.spans
        )

    def lacks_last_change_of(self, other: Lineage) -> bool:
        """Return True if the terms show that the newest change of `other` is not in this data's history."""
        epoch, began_ms, changed = next((term for term in reversed(other.terms) if term[2]), (0, 0, 0))
        known = {own_ms: own_changed for own_epoch, own_ms, own_changed in self.terms if own_epoch == epoch}
        return bool(known) and known.get(began_ms, 0) < changed


class LineageRow(NamedTuple):
    """The stored part of a site's lineage. At a primary, `lineage_of` adds the current span."""

    position: Position | None = None  # at a primary: that of the snapshot that it was rebuilt from, if any
    spans: tuple[Span, ...] = ()
    is_forked: bool = False
    first_index: int = 0  # at a primary: where its current span begins
    #: At a secondary: the position that `rostra link follow` has accepted, and the digest of the data that it may
    #: replace. An empty digest stands for any data.
    accepted: Position | None = None
    accepted_digest: bytes = b""
    terms: Annotated[tuple[Term, ...], Since(8)] = ()


def as_writer(primary: Writer) -> Writer:
    """Convert a `PrimaryRow` to a plain tuple, which is the only kind that a command's field may hold."""
    return primary[:]


def stored_lineage(tables: Lookups) -> LineageRow:
    return tables.lineage.get("") or LineageRow()


def writer_of(tables: Lookups) -> PrimaryRow:
    """Return this site's primary. An independent site counts as the first primary of its own federation."""
    cluster = tables.cluster.rows[""]
    return tables.primary.get("") or PrimaryRow(cluster.datacenter, cluster.cluster_id, 1)


def lineage_of(tables: Lookups, index: int) -> Lineage:
    """Return the lineage of this site's data. `index` is the index of the state."""
    row = stored_lineage(tables)
    if followed(tables):
        return Lineage(row.position, row.spans, row.is_forked, row.terms)
    writer = as_writer(writer_of(tables))
    changed = max(row.first_index, last_replicated_change(tables))
    epoch = writer[2]
    terms = row.terms
    if tables.level >= replay_rules.LINEAGE_TERMS and (not terms or terms[-1][0] != epoch):
        terms = (*terms, (epoch, 0, 0))[-TERMS_MAX:]  # states that this epoch has had no change
    return Lineage((writer, changed), (*row.spans, (writer, row.first_index, index, None)), terms=terms)


def last_replicated_change(tables: Lookups) -> int:
    """Return an index at or after the last change of anything that secondaries replicate."""
    watch_keys = ("table:acl", "table:intentions", *(f"table:{kind}" for kind in KINDS))
    return max(tables.replaced.rows.get("", 1), *map(tables.table_index, watch_keys))


def unshared_since_rebuild(own: LineageRow, other: Lineage) -> int | None:
    """Return the index above which the rows of a rebuilt primary have never reached the data with the lineage `other`.

    Return None if the primary's current span did not begin with a rebuild, or if `other` has no span of this primary.
    """
    shared = [last for writer, _, last, _ in other.spans if own.position and writer == own.position[0]]
    if not shared:
        return None
    inherited = [last for _, _, last, _ in own.spans]  # rows keep the indexes of earlier primaries
    return max([own.first_index, *shared, *inherited])


def discarded(position: Position, site: str) -> Span:
    """Return the span that records an operator's consent to replace the data of `site` at `position`."""
    writer, index = position
    return writer, index, index, (site,)


def only_for(spans: Iterable[Span], listed: tuple[str, ...]) -> list[Span]:
    """Limit spans to the sites for which a command has listed what it discards."""
    return [
        (writer, first, last, tuple(site for site in listed if sites is None or site in sites))
        for writer, first, last, sites in spans
    ]


def new_span(earlier: Iterable[Span], index: int, terms: tuple[Term, ...]) -> LineageRow:
    """Return the row of a primary whose current span begins at `index`."""
    in_use = [span for span in earlier if span[3] != ()]
    return LineageRow(spans=tuple(in_use[1 - SPANS_MAX :]), first_index=index, terms=terms)


def record_first_lineage(tx: Tx) -> None:
    """Give a secondary that has no lineage yet the position up to which it has replicated."""
    progress = tx.tables.replication.get("")
    if progress is not None and progress.primary_index and progress.primary == tx.tables.primary.get(""):
        writer = as_writer(progress.primary)
        index = progress.primary_index
        tx.put(tx.tables.lineage, "", LineageRow((writer, index), ((writer, 0, index, None),)))


class AcceptPosition(Struct, ServerCommand, frozen=True):
    """Record an operator's consent that the data at `position` replaces this site's data, which has this digest."""

    kind: ClassVar[str] = "lineage.accept"
    position: Position
    digest: bytes

    def apply(self, tx: Tx) -> None:
        row = stored_lineage(tx.tables)._replace(accepted=self.position, accepted_digest=self.digest)
        tx.put(tx.tables.lineage, "", row)
        tx.effect(PrimaryChanged())


class MarkForked(Struct, ServerCommand, frozen=True):
    """Set `Lineage.is_forked`, if this secondary is still at `position`."""

    kind: ClassVar[str] = "lineage.forked"
    position: Position

    def apply(self, tx: Tx) -> None:
        row = stored_lineage(tx.tables)
        if row.position == self.position:
            tx.put(tx.tables.lineage, "", row._replace(is_forked=True))


class LineageResource(Resource, commands=(AcceptPosition, MarkForked)):
    def declare(self) -> None:
        self.lineage: Table[str, LineageRow] = Table("lineage", LineageRow, key=lambda _: "", stays=True)  # one row
