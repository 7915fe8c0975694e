"""The queries that configure proxies, as they are answered to agents that would ignore `Word` in a JWT rule.

Client agents do not hold back the feature level, and an older one may join at any time.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import astuple

from rostra.mesh.jwt_requirements import newer_field, without_words
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import ConfigEntryRow, IntentionRow
from rostra.server.state.engine.transaction import View
from rostra.server.state.mesh.config_entry import ProxyEntries
from rostra.server.state.mesh.intention import IntentionsFor
from rostra.server.state.mesh.peer_intention import PeerIntentions


class _IntentionsFor(IntentionsFor, frozen=True):
    def row(self, view: View, key: Any) -> IntentionRow | None:
        row = super().row(view, key)
        if row is None or not newer_field(rules := {"Permissions": row.permissions, "JWT": row.jwt}):
            return row
        stricter = without_words(rules)
        return row._replace(permissions=stricter["Permissions"], jwt=stricter["JWT"])


class _PeerIntentions(PeerIntentions, frozen=True):
    def row(self, view: View, key: Any) -> ConfigEntryRow | None:
        return _stricter(super().row(view, key))


class _ProxyEntries(ProxyEntries, frozen=True):
    def row(self, view: View, key: Any) -> ConfigEntryRow | None:
        return _stricter(super().row(view, key))


_VARIANTS: dict[type, Any] = {
    IntentionsFor: _IntentionsFor,
    PeerIntentions: _PeerIntentions,
    ProxyEntries: _ProxyEntries,
}


def for_older_agent(query: Any) -> Query[object]:
    """Return the query to run for an agent below `WORD_LEVEL`. A variant shares no watch with its original."""
    variant = _VARIANTS.get(type(query))
    found: Query[object] = variant(*astuple(query)) if variant else query
    return found


def _stricter(row: ConfigEntryRow | None) -> ConfigEntryRow | None:
    if row is None or not newer_field(row.entry):
        return row
    return row._replace(entry=without_words(row.entry))
