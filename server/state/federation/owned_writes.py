"""Updates the federation state after a write of data that the primary datacenter owns (see `primary_owned.py`)."""

from __future__ import annotations

from rostra.server.state.engine.transaction import Tx
from rostra.server.state.federation.independence import is_newly_independent, record_independence
from rostra.server.state.federation.terms import record_change_in_term


def record_owned_write(tx: Tx) -> None:
    """Record the site's independence and its term's last change, in the transaction of a successful command."""
    if is_newly_independent(tx.tables):
        record_independence(tx)
    record_change_in_term(tx)
