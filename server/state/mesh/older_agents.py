"""The queries that configure proxies, as they are answered to agents that would ignore a protection.

Client agents do not hold back the feature level, and an older one may join at any time.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import astuple

from rostra.mesh.gateways import ROUTES, without_restricted
from rostra.mesh.jwt_requirements import WORD_LEVEL, newer_field, without_words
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


class _UnrestrictedEntries(ProxyEntries, frozen=True):
    def row(self, view: View, key: Any) -> ConfigEntryRow | None:
        row = super().row(view, key)
        return row._replace(entry=without_restricted(row.entry)) if row and key[0] in ROUTES else row


class _ProxyEntries(_UnrestrictedEntries, frozen=True):
    def row(self, view: View, key: Any) -> ConfigEntryRow | None:
        return _stricter(super().row(view, key))


#: The variants of each query, with the feature level below which an agent gets them. The first that fits applies.
_VARIANTS: dict[type, tuple[tuple[int, Any], ...]] = {
    IntentionsFor: ((WORD_LEVEL, _IntentionsFor),),
    PeerIntentions: ((WORD_LEVEL, _PeerIntentions),),
    ProxyEntries: ((WORD_LEVEL, _ProxyEntries), (12, _UnrestrictedEntries)),
}


def for_older_agent(query: Any, level: int = 0) -> Query[object]:
    """Return the query to run for an agent of this feature level. A variant shares no watch with its original."""
    found: Query[object] = query
    for since, variant in _VARIANTS.get(type(query), ()):
        if level < since:
            found = variant(*astuple(query))
            break
    return found


def _stricter(row: ConfigEntryRow | None) -> ConfigEntryRow | None:
    if row is None or not newer_field(row.entry):
        return row
    return row._replace(entry=without_words(row.entry))
