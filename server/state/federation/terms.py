"""Records the last replicated change of each of a primary's leaders, so that a secondary can detect lost changes.

A quorum recovery or an older disk image takes the end of a primary's Raft log away, and a new leader continues from
there. The previous term then ends earlier than a secondary has seen, whatever is written later. Raft's number of a term
can repeat after such a loss, so a term is identified by its time instead. `lineage.py` compares the terms.
"""

from typing import ClassVar

from msgspec import Struct

from rostra.server.state.engine.transaction import ServerCommand, Tx
from rostra.server.state.federation.lineage import TERMS_MAX, lineage_of, stored_lineage, writer_of
from rostra.server.state.federation.primary import followed
from rostra.server.state.federation.replication import REPLICATED, is_replicated, table_of


class BeginTerm(Struct, ServerCommand, frozen=True):
    """Begin a term. A primary's leader appends this before its first write that secondaries may replicate."""

    kind: ClassVar[str] = "lineage.begin-term"

    def apply(self, tx: Tx) -> None:
        tables = tx.tables
        if not followed(tables):
            term = (writer_of(tables).epoch, tx.at_ms, 0)
            terms = lineage_of(tables, tx.index).terms
            earlier = terms if terms and terms[-1][2] else terms[:-1]  # a term without changes is replaced
            tx.put(tables.lineage, "", stored_lineage(tables)._replace(terms=(*earlier, term)[-TERMS_MAX:]))


def record_change_in_term(tx: Tx) -> None:
    """Make the current command its term's last change, if it has changed a replicated row at a primary."""
    tables = tx.tables
    row = tables.lineage.get("")
    if row is None or not row.terms or followed(tables):
        return
    epoch, began_ms, _ = row.terms[-1]
    if epoch == writer_of(tables).epoch and _has_replicated_change(tx):
        tx.put(tables.lineage, "", row._replace(terms=(*row.terms[:-1], (epoch, began_ms, tx.index))))


def _has_replicated_change(tx: Tx) -> bool:
    names = {table_of(tx.tables, name).name: name for name in REPLICATED}
    return any(
        table.name in names and is_replicated(names[table.name], key, new or old) for table, key, old, new in tx.changes
    )
