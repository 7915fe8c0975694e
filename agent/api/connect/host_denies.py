"""`/v1/connect/host-denies`: callers that single hosts refuse. See docs/operate/outage.md."""

import asyncio
from contextlib import suppress
from time import monotonic

from rostra.acl.host_deny import NAME_BYTES_MAX, HostDeny, parse_deny
from rostra.acl.intention_marks import split_source, without_namespace
from rostra.agent.context import Agent
from rostra.agent.definitions.proxy_kinds import SIDECAR
from rostra.agent.http.admission.permissions import row_by_row
from rostra.agent.http.parameters import parameters
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.registration.proxy_choice import service_of
from rostra.mesh.gateways import TERMINATING
from rostra.mesh.ineffective import odd_name
from rostra.runtime.concurrency.tasks import shield
from rostra.wire.errors import BadRequest, NoLeader, RostraError, Timeout
from rostra.wire.methods.mesh import HOST_DENIES_LIST, HOST_DENIES_LISTED_MAX, ServicePair

ASK_S = 2.5
#: How long a change waits for the proxies to acknowledge it.
CONFIRM_S = 10.0
LOOK_S = 0.05


async def list_denies(request: Request, agent: Agent) -> Response:
    """Lists the host denies that match `source` and `destination`, of all hosts or with `local` of this one. A deny is
    shown to callers who may read its destination's intentions. `IsComplete` is false if other hosts may be missing.

    Beyond Consul: Consul has no host denies.
    """
    source, destination = (without_namespace(request.query.get(name)) for name in ("source", "destination"))
    source = split_source(source)[1]
    if max(len(source), len(destination)) > NAME_BYTES_MAX:
        raise BadRequest(f"a name has at most {NAME_BYTES_MAX} characters")
    node = agent.node_name if request.can.node_read(agent.node_name) else ""
    own = () if agent.is_remote else agent.proxies.host_denies.current
    rows = {(node, *deny) for deny in own if deny.is_shown(request.can, source, destination)}
    is_complete = request.query.flag("local")
    if not is_complete:
        with suppress(NoLeader, Timeout):
            pair = ServicePair(source=source, destination=destination)
            reported = await agent.servers.call(HOST_DENIES_LIST, pair, caller=request.caller, timeout_s=ASK_S)
            rows |= {row for row in reported if agent.is_remote or row[0] != agent.node_name}
            is_complete = len(reported) < HOST_DENIES_LISTED_MAX
    denies = [dict(zip(("Node", "SourceName", "DestinationName"), row)) for row in sorted(rows)]
    return json_response({"Denies": denies, "IsComplete": is_complete})


async def add_deny(request: Request, agent: Agent) -> Response:
    """Makes this host deny calls from `source` to `destination`, and stores that. Only root may, on the socket in the
    agent's data directory. `Unconfirmed` names the proxies that have not acknowledged the change within 10 s. A name
    that looks like a list needs `force`.
    """
    deny = parse_deny(request.query.get("source"), request.query.get("destination"))
    odd = odd_name(deny.source, ()) or odd_name(deny.destination, ())
    if odd and deny not in agent.proxies.host_denies.current and not request.query.flag("force"):
        raise BadRequest(f"the deny is refused: {odd.reason}. If a service has exactly this name, pass -force")
    return await _change(request, agent, True)


async def remove_deny(request: Request, agent: Agent) -> Response:
    """Removes a deny of this host. Only root may, on the socket in the agent's data directory."""
    return await _change(request, agent, False)


async def _change(request: Request, agent: Agent, is_wanted: bool) -> Response:
    deny = parse_deny(request.query.get("source"), request.query.get("destination"))

    async def store() -> bool | RostraError:
        try:
            return await agent.proxies.host_denies.set(deny, is_wanted)
        except RostraError as error:
            return error.detached()

    outcome = await shield(agent.envoys.tasks.start("store a host deny", store()))
    if isinstance(outcome, RostraError):
        raise outcome.detached()
    agent.envoys.admit_running()
    deadline = monotonic() + CONFIRM_S
    while (unconfirmed := _unconfirmed(agent.envoys, deny)) and monotonic() < deadline:
        await asyncio.sleep(LOOK_S)
    rows = (one.row for one in agent.local.with_draining.values())
    is_here = any(row.kind == TERMINATING or deny.covers(destination=service_of(row)) for row in rows)
    return json_response(
        {"Node": agent.node_name, "Changed": outcome, "Unconfirmed": unconfirmed, "HasDestination": is_here}
    )


def _unconfirmed(envoys: Envoys, deny: HostDeny) -> list[str]:
    """Return the IDs of the proxies that the deny may concern, and that may not use their latest configuration."""
    return sorted(
        row.id
        for row in (one.row for one in envoys.local.with_draining.values())
        if row.kind == TERMINATING or (row.kind == SIDECAR and deny.covers(destination=service_of(row)))
        if row.id not in envoys.configs.revocations.closed and not _is_current(envoys, row.id)
        if not envoys.is_patched(row.id, deny)
    )


def _is_current(envoys: Envoys, proxy_id: str) -> bool:
    feeds = [feed for feed in envoys.feeds if proxy_id in feed.all_proxies]
    for feed in feeds:
        fed = feed.all_proxies[proxy_id]
        if fed.followed.is_due or fed.followed.closed or fed.is_behind or not feed.is_current(proxy_id):
            return False
    if feeds and not envoys.runs_builtin(proxy_id):
        return True
    lacks_envoy = envoys.name_of(proxy_id) and not feeds
    return not lacks_envoy and envoys.configs.has_process(proxy_id) and envoys.configs.is_current(proxy_id)


_PATH = "/v1/connect/host-denies"
_PAIR = parameters("source destination")
ROUTES = (
    Route("GET", _PATH, list_denies, row_by_row, query=parameters("source destination local"), root="local"),
    Route("PUT", _PATH, add_deny, row_by_row, query=_PAIR | {"force"}, forwards=False, root="only"),
    Route("DELETE", _PATH, remove_deny, row_by_row, query=_PAIR, forwards=False, root="only"),
)
