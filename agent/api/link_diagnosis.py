"""`/v1/internal/link-diagnosis`: the health of links, for `rostra doctor`, `rostra link status` and the web UI."""

import asyncio

from rostra.acl.authorizer import Authorizer
from rostra.agent.cluster.interface import Servers
from rostra.agent.cluster.sites.replication import replication_status
from rostra.agent.context import Agent
from rostra.agent.http.parameters import parameters
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.agent.views.replication import OTHER_PRIMARY, UNREACHABLE, Json, failure_json, replication_json
from rostra.server.state.engine.rows import read_row
from rostra.server.state.federation.imported import ImportStatus, ImportStatuses
from rostra.server.state.federation.link import ACTIVE, LINKS_MAX, LinkRow, Links
from rostra.server.state.federation.primary import Primary, PrimaryRow
from rostra.wire.caller import Caller
from rostra.wire.errors import RostraError
from rostra.wire.methods.links import LINK_SITE_STATE, SiteState

#: The time limit of the concurrent requests to other sites and to the leader. `rostra doctor` waits 2 s in all.
ASK_S = 1.4


async def diagnosis(request: Request, agent: Agent) -> Response:
    """Returns this datacenter's links, primary, replication, feature level, mesh gateways and local overrides,
    and at a primary the replication of each secondary. It needs `operator:read`, or `node:write` on the agent's node.
    """
    state = await agent.servers.call(LINK_SITE_STATE, {}, caller=request.caller)
    links = list(agent.datacenters.links().values())
    secondaries, replication, of_secondaries, import_problems = await asyncio.gather(
        _secondaries(agent, state["primary"]),
        _own_replication(agent, request.caller, state["primary"]),
        _replication_of_secondaries(agent, request.caller, links),
        _import_problems(agent),
    )
    return json_response(
        {
            "Datacenter": agent.datacenter,
            "FeatureLevel": state["level"],
            "Primary": state["primary"],
            "Followers": secondaries,
            "Replication": replication,
            "FollowerReplication": of_secondaries,
            "BlockedTokens": state["blocked_tokens"],
            "LocalDenies": state["local_denies"],
            "Gateways": state["gateways"],
            "Links": [_link(row, state, import_problems.get(row.name, "")) for row in links],
        }
    )


def _link(row: LinkRow, state: SiteState, import_problem: str) -> dict[str, object]:
    return {
        "Name": row.name,
        "State": row.state,
        "Reason": row.reason,
        "SinceMs": row.since_ms,
        "FeatureLevel": row.level,
        "IsPeer": row.is_peer,
        "Withheld": state["withheld"].get(row.name, 0),
        **({"IsOptional": True} if row.name in state["optional_links"] else {}),
        "ImportProblem": import_problem if row.state == ACTIVE else "",
    }


async def _import_problems(agent: Agent) -> dict[str, str]:
    """Return, by site, why the imports from it are incomplete or not current, or ""."""
    found = await agent.results.fetch(ImportStatuses(), mode="stale")
    statuses = (read_row(ImportStatus, row) for row in found.rows.values())
    return {status.site: status.problem for status in statuses}


async def _own_replication(agent: Agent, caller: Caller, primary: str) -> Json | None:
    """Return this site's replication, or None. A site without a primary has one if `primary_datacenter` names it."""
    if primary == agent.datacenter:
        return None
    shown = await _ask(agent.servers, caller, primary)
    return None if shown and shown["State"] == UNREACHABLE and not primary else shown


async def _replication_of_secondaries(agent: Agent, caller: Caller, links: list[LinkRow]) -> list[Json]:
    """Return the replication of each linked datacenter that follows this one, or is meant to."""
    datacenters = sorted(link for link in links if link.is_datacenter)
    if not datacenters:
        return []
    row = (await agent.results.fetch(Primary(), mode="stale")).rows.get("")
    own = read_row(PrimaryRow, row) if row is not None else PrimaryRow(agent.datacenter)
    if own.datacenter != agent.datacenter:
        return []
    found = await asyncio.gather(*(_of_secondary(agent, caller, link, own) for link in datacenters))
    return [{"Name": link.name, **shown} for link, shown in zip(datacenters, found, strict=True) if shown]


async def _of_secondary(agent: Agent, caller: Caller, link: LinkRow, own: PrimaryRow) -> Json | None:
    """Return the replication of a linked datacenter, or None if it is independent or in another federation."""
    if link.primary not in ("", own.datacenter):
        if not own.federation_id or link.federation_id != own.federation_id:
            return None
        role = "acts as a primary itself" if link.primary == link.name else f"follows {link.primary}"
        return failure_json(OTHER_PRIMARY, link.primary, f"it {role} (epoch {link.epoch})")
    site = agent.datacenters.known_site(link.name)
    shown: Json | None = failure_json(UNREACHABLE, link.primary, f"the link is in the state {link.state}")
    if site is not None and link.state == ACTIVE:
        shown = await _ask(site.servers, caller, link.primary)
    # A site that has never replicated announces no primary, but its status names the one that it is configured with.
    return shown if shown and own.datacenter in (link.primary, shown["SourceDatacenter"]) else None


async def _ask(servers: Servers, caller: Caller, primary: str) -> Json | None:
    """Ask a site for its replication. Return None if it follows no primary."""
    try:
        async with asyncio.timeout(ASK_S):
            status = await replication_status(servers, caller)
    except TimeoutError:
        return failure_json(UNREACHABLE, primary, f"its leader did not respond within {ASK_S:g} s")
    except RostraError as e:
        return failure_json(UNREACHABLE, primary, e.message)
    return replication_json(status)


async def _secondaries(agent: Agent, primary: str) -> list[str] | None:
    """Ask the primary which datacenters follow it. Return None if this site is no secondary or gets no valid reply."""
    link = agent.datacenters.links().get(primary)
    site = agent.datacenters.known_site(primary)
    if link is None or link.state != ACTIVE or site is None:
        return None
    try:
        async with asyncio.timeout(ASK_S):
            found = await site.results.fetch(Links())
        rows = [read_row(LinkRow, row) for row in list(found.rows.values())[:LINKS_MAX]]
        return [str(row.name)[:64] for row in rows if row.is_datacenter and row.primary == primary]
    except RostraError, TimeoutError, TypeError, ValueError:
        return None


def _may_diagnose(can: Authorizer, request: Request, agent: Agent) -> bool:
    return can.operator_read() or can.node_write(agent.node_name)


ROUTES = (Route("GET", "/v1/internal/link-diagnosis", diagnosis, _may_diagnose, query=parameters(), forwards=False),)
