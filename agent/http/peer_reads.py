"""`?peer=`: reads the local copy of the services that a peer exports, in place of the local catalog."""

from __future__ import annotations

from rostra.agent.cluster.interface import Mode
from rostra.agent.context import Agent
from rostra.agent.http.routing import Request
from rostra.agent.views.peers import import_age_s, of_peer
from rostra.server.state.imported import ImportStatuses
from rostra.server.state.protocols import Query
from rostra.wire.errors import BadRequest

#: A longer name is no peer's, and is cut so that it cannot bloat the caches.
_NAME_CHARS_MAX = 64


def peer_of(request: Request, agent: Agent) -> str:
    """Return the name in `?peer=`, or "". Raises BadRequest if the request is for another datacenter."""
    peer = request.query.get("peer")[:_NAME_CHARS_MAX]
    if peer and agent.is_remote:
        raise BadRequest(f"?peer= cannot be combined with ?dc=: ask an agent of {agent.datacenter} for its peers")
    return peer


def asked_of(request: Request, agent: Agent, query: Query[object]) -> Query[object]:
    """Return `query`, or with `?peer=` its equivalent for that peer if there is one."""
    peer = peer_of(request, agent)
    return (of_peer(query, peer) if peer and agent.datacenters.has_links else None) or query


async def read_import_age_s(agent: Agent, peer: str, mode: Mode, *, is_cached: bool) -> float:
    """Return how long a peer's imports have not been current, or 0."""
    live = await agent.results.cached(ImportStatuses(), token="", has_acls=False) if is_cached else None
    statuses = live if live is not None else await agent.results.fetch(ImportStatuses(), mode=mode)
    return import_age_s(statuses.rows, peer)
