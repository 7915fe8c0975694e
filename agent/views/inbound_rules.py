"""The rules that decide who may call a service, in a form by which a host and a snapshot can be compared."""

from collections.abc import Callable, Mapping
from typing import Any

from rostra.acl.permission import HttpIntention
from rostra.mesh.fields import Json
from rostra.mesh.kinds.intentions import intentions_of
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import ConfigEntryRow, IntentionRow, read_row
from rostra.server.state.federation.exports import ExportedPeers
from rostra.server.state.federation.site_trust import SiteTrustRow, SiteTrusts
from rostra.server.state.mesh.intention import IntentionsFor
from rostra.server.state.mesh.peer_intention import PeerIntentions

#: The JSON names of the first fields of `HttpIntention`.
FIELDS = ("Source", "Destination", "Action", "Permissions", "JWT", "Peer")


def inbound_rules(rows: Callable[[Query[Any]], Mapping[Any, Any]], service: str) -> Json:
    """Return a service's intentions, and the sites that may call it. It reads only what the service's proxy reads."""
    local = (read_row(IntentionRow, row) for row in rows(IntentionsFor(service)).values())
    intentions = [HttpIntention(one.source, one.destination, one.action, one.permissions, one.jwt) for one in local]
    sites = [read_row(SiteTrustRow, row) for row in rows(SiteTrusts()).values()]
    for row in rows(PeerIntentions(service)).values() if sites else ():
        intentions += intentions_of(read_row(ConfigEntryRow, row).entry)
    return {
        "Intentions": [dict(zip(FIELDS, one)) for one in intentions],
        "Datacenters": [one.site for one in sites if not one.is_peer],
        "Peers": [one.site for one in sites if one.is_peer and one.site in rows(ExportedPeers(service))],
    }
