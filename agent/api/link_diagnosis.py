"""`/v1/internal/link-diagnosis`: what `rostra doctor` needs to know about links. An agent's token may read it."""

from __future__ import annotations

import asyncio

from rostra.acl.authorizer import Authorizer
from rostra.agent.cluster.datacenters import LINKS_LEVEL
from rostra.agent.cluster.replication import replication_status
from rostra.agent.context import Agent
from rostra.agent.http.errors import HttpError
from rostra.agent.http.parameters import parameters
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.server.state.link import ACTIVE, LINKS_MAX, LinkRow, Links
from rostra.server.state.rows import read_row
from rostra.wire.errors import BadRequest, RostraError
from rostra.wire.methods.link_diagnosis import LINK_SITE_STATE

#: The time limit for the primary's list of links. `rostra doctor` waits 2 s for the whole response.
PRIMARY_TIMEOUT_S = 1.0


async def diagnosis(request: Request, agent: Agent) -> Response:
    """Returns this datacenter's links, primary, replication, feature level, mesh gateways and local overrides,
    for `rostra doctor`. It needs `operator:read`, or `node:write` on the agent's node.
    """
    try:
        state = await agent.servers.call(LINK_SITE_STATE, {}, caller=request.caller)
    except BadRequest:
        raise HttpError(404, f"the servers do not support links, which need feature level {LINKS_LEVEL}") from None
    is_follower = state["primary"] not in ("", agent.datacenter)
    links = list(agent.datacenters.links().values())
    return json_response(
        {
            "Datacenter": agent.datacenter,
            "FeatureLevel": state["level"],
            "Primary": state["primary"],
            "Followers": await _followers(agent, state["primary"]),
            "Replication": await _replication(request, agent) if is_follower else None,
            "BlockedTokens": state["blocked_tokens"],
            "LocalDenies": state["local_denies"],
            "Gateways": state.get("gateways", {}),
            "Links": [_link(row, state.get("withheld", {}).get(row.name, 0)) for row in links],
        }
    )


def _link(row: LinkRow, withheld: int) -> dict[str, object]:
    return {
        "Name": row.name,
        "State": row.state,
        "Reason": row.reason,
        "SinceMs": row.since_ms,
        "FeatureLevel": row.level,
        "IsPeer": row.is_peer,
        "Withheld": withheld,
    }


async def _replication(request: Request, agent: Agent) -> dict[str, object] | None:
    """Return the fields of `/v1/acl/replication` that matter here. That route responds only if ACLs are enabled."""
    status = await replication_status(agent.servers, request.caller)
    if status is None:
        return None
    return {
        "SourceDatacenter": status["primary"],
        "Running": not status["problem"],
        "LagSeconds": round(status["lag_s"], 3),
        "Problem": status["problem"],
    }


async def _followers(agent: Agent, primary: str) -> list[str] | None:
    """Ask the primary which datacenters follow it. Return None if this site is no follower or gets no valid reply."""
    link, site = agent.datacenters.links().get(primary), agent.datacenters.known_site(primary)
    if link is None or link.state != ACTIVE or site is None:
        return None
    try:
        async with asyncio.timeout(PRIMARY_TIMEOUT_S):
            found = await site.results.fetch(Links())
        rows = [read_row(LinkRow, row) for row in list(found.rows.values())[:LINKS_MAX]]
        return [str(row.name)[:64] for row in rows if row.is_datacenter and row.primary == primary]
    except (RostraError, TimeoutError, TypeError, ValueError):
        return None


def _may_diagnose(can: Authorizer, request: Request, agent: Agent) -> bool:
    return can.operator_read() or can.node_write(agent.node_name)


ROUTES = (Route("GET", "/v1/internal/link-diagnosis", diagnosis, _may_diagnose, query=parameters(), forwards=False),)
