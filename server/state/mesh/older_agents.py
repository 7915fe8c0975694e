"""The query that configures gateways, as it is answered to agents that would ignore a route's restrictions.

Client agents do not hold back the feature level, and one of 0.7.0 may join at any time.
"""

from typing import Any

from msgspec.structs import astuple

from rostra.mesh.gateways import ROUTES, without_restricted
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import ConfigEntryRow
from rostra.server.state.engine.transaction import View
from rostra.server.state.mesh.config_entry import ProxyEntries

RESTRICTIONS_LEVEL = 12


class _UnrestrictedEntries(ProxyEntries, frozen=True):
    def row(self, view: View, key: Any) -> ConfigEntryRow | None:
        row = super().row(view, key)
        return row._replace(entry=without_restricted(row.entry)) if row and key[0] in ROUTES else row


def for_older_agent(query: Query[object], level: int) -> Query[object]:
    """Return the query to run for an agent of this feature level. A variant shares no watch with its original."""
    if level < RESTRICTIONS_LEVEL and type(query) is ProxyEntries:
        return _UnrestrictedEntries(*astuple(query))
    return query
