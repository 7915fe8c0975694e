"""`/v1/agent/members`, and the manual membership changes `join`, `leave` and `force-leave`."""

import asyncio
import json

from rostra.agent.api import no_dc_route
from rostra.agent.cluster.sites.wan_join import join_wan
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import agent_write, operator_write, row_by_row
from rostra.agent.http.errors import HttpError
from rostra.agent.http.parameters import is_on, parameters
from rostra.agent.http.reading.read_headers import acl_filtered_header, anonymous
from rostra.agent.http.reading.read_options import compile_filter
from rostra.agent.http.routing import Request, Response, json_response
from rostra.agent.views.api_json import Json
from rostra.agent.views.wan import remote_servers
from rostra.runtime.concurrency.slices import each_in_slices
from rostra.runtime.consul_version import ANNOUNCED
from rostra.runtime.parsing.filter import ByName, Fields, Kind
from rostra.server.state.engine.rows import MemberRow, read_row
from rostra.server.state.membership.cluster import Members
from rostra.wire.errors import BadRequest, Conflict, Denied, NoLeader, NotFound
from rostra.wire.values.shell import shell_words

#: How long to wait for the server to report the age of the member list.
HOW_OLD_S = 1.0
#: The WAN port that Consul's clients expect. Nothing listens on it.
WAN_PORT = 8302
_MEMBER_STATUS = {"alive": 1, "leaving": 2, "left": 3, "failed": 4}
_NUMBERS = "Port Status ProtocolMin ProtocolMax ProtocolCur DelegateMin DelegateMax DelegateCur"
_FIELDS = Fields(Name=Kind.TEXT, Addr=Kind.TEXT, Tags=ByName(Kind.TEXT), **dict.fromkeys(_NUMBERS.split(), Kind.WHOLE))


async def members(request: Request, agent: Agent) -> Response:
    """Lists the nodes of the cluster, including failed ones. `?wan=1` lists the servers of all datacenters.

    Beyond Consul: if there is no leader, the response gives the age of the list.
    """
    segment = request.query.get("segment")
    is_meant = compile_filter(request, _FIELDS)
    if segment and request.query.get("wan"):
        raise BadRequest("Cannot provide a segment with wan=true")
    if segment not in ("", "_all"):
        raise HttpError(500, "Network segments are not supported in this version of Consul")
    live = agent.results.live(Members(), token=request.token)
    try:
        is_ready = await live.ready(5.0)
    except Denied:
        if not agent.tokens.recovery or request.token != agent.tokens.recovery:
            raise
        live = agent.results.live(Members(), token=agent.tokens.agent)  # the servers do not know the recovery token
        is_ready = await live.ready(5.0)
    if not is_ready:
        raise NoLeader
    total = len(live.keys)
    rows = [read_row(MemberRow, row) async for name, row in live if request.can.node_read(name)]
    hides = live.hides or len(rows) < total
    if request.query.get("wan"):
        remote = remote_servers(agent.datacenters)
        visible = [(datacenter, row) for datacenter, row in remote if request.can.node_read(row.name)]
        hides |= len(visible) < len(remote)
        servers = [(agent.datacenter, row) async for row in each_in_slices(rows) if row.role == "server"] + visible
        found = (_wan_member_json(row, agent, datacenter) for datacenter, row in servers)
    else:
        found = (member_json(row, agent) for row in rows)
    headers = await _how_old(request, agent) | acl_filtered_header(request, hides) | anonymous(request, agent)
    return json_response((one async for one in each_in_slices(found) if is_meant(one)), headers=headers)


async def _how_old(request: Request, agent: Agent) -> dict[str, str]:
    """Return the `X-Consul-KnownLeader` and `X-Consul-LastContact` headers for the member list.

    Only the leader marks nodes as alive or failed, so these headers tell the client how stale the list may be.
    """
    try:
        async with asyncio.timeout(HOW_OLD_S):
            barrier = request.barrier or await agent.servers.barrier("stale")
    except NoLeader, TimeoutError:
        return {"X-Consul-KnownLeader": "false"}
    known = "true" if barrier.known_leader else "false"
    return {"X-Consul-KnownLeader": known, "X-Consul-LastContact": str(barrier.last_contact_ms)}


def _wan_member_json(row: MemberRow, agent: Agent, datacenter: str) -> Json:
    """Return a server's JSON as a member of the WAN pool."""
    member = member_json(row, agent)
    tags = {name: value for name, value in member["Tags"].items() if name != "wan_join_port"} | {"dc": datacenter}
    return member | {"Name": f"{row.name}.{datacenter}", "Port": WAN_PORT, "Tags": tags}


def member_json(row: MemberRow, agent: Agent) -> Json:
    is_server = row.role == "server"
    tags = {
        "acls": "1" if agent.config.acl_enabled else "0",
        "build": f"{ANNOUNCED[agent.config.consul_api]}:",
        "dc": agent.datacenter,
        "id": row.node_id,
        "role": "consul" if is_server else "node",
        "segment": "",
        "vsn": "2",
        "vsn_max": "3",
        "vsn_min": "2",
    }
    if row.version:  # `build` is the version of Consul's API, by which clients choose their requests
        tags["rostra"] = row.version
    if is_server:
        tags |= {"ft_fs": "1", "port": str(row.rpc_port), "raft_vsn": "3", "wan_join_port": str(WAN_PORT)}
    return {
        "Name": row.name,
        "Addr": row.address,
        "Port": row.serf_port,
        "Tags": dict(sorted(tags.items())),
        "Status": _MEMBER_STATUS.get(row.status, 0),
        "ProtocolMin": 1,
        "ProtocolMax": 5,
        "ProtocolCur": 2,
        "DelegateMin": 2,
        "DelegateMax": 5,
        "DelegateCur": 4,
    }


# -- manual membership changes -----------------------------------------------------------------------------------------


async def join(request: Request, agent: Agent) -> Response:
    """Joins the cluster of the agent at this address. With `?wan=1`, a server links with the datacenter of that server.

    Beyond Consul: `?wan=1` also needs `operator:write` and `acl:write`, and the other datacenter may have to accept.
    """
    address = request.params["address"]
    if request.query.get("wan") and is_on(request, "wan"):
        return await _join_wan(request, agent, address)
    try:
        await agent.join(address)
    except (BadRequest, Conflict, NoLeader) as e:
        raise HttpError(500, f"Failed to join {address}: {e.message}") from None
    return Response()


async def _join_wan(request: Request, agent: Agent, address: str) -> Response:
    if not (agent.config.server or agent.config.dev):
        raise HttpError(500, "Must be a server to join WAN cluster")
    best, *_ = await join_wan(agent.servers, agent.config, agent.tokens, address, request.caller)
    if best["outcome"] not in ("linked", "waiting", "own"):
        raise HttpError(500, f"Failed to join {address}: {best['reason']}")
    if best["outcome"] == "waiting":
        return Response(headers={"X-Rostra-Warnings": json.dumps([f"The link is waiting: {best['reason']}"])})
    return Response()


async def leave(request: Request, agent: Agent) -> Response:
    """Removes this node from the cluster, responds, and then stops the agent."""
    await agent.leave()
    return Response()


async def force_leave(request: Request, agent: Agent) -> Response:
    """Marks a failed node as left. `?prune` also removes it from the member list.

    With `?wan`, the name is `NODE.DATACENTER`.

    Beyond Consul: a live node is not removed: see [`consul_api`](consul-api.md#responses-that-differ).
    Each datacenter removes only its own servers.
    """
    name = request.params["node"]
    if is_on(request, "wan"):
        name = _own_server(name, agent.datacenter)
    try:
        if not name:
            raise NotFound("no member has an empty name")
        await agent.force_leave(name, is_on(request, "prune"), request.caller)
    except NotFound:
        raise HttpError(500, f"agent: No node found with name '{name}'") from None
    return Response()


def _own_server(wan_name: str, own: str) -> str:
    """Return the node name in `NODE.DATACENTER`. Raises HttpError unless the datacenter is this one."""
    name, _, datacenter = wan_name.rpartition(".")
    if not name:
        raise HttpError(500, f"agent: No node found with name '{wan_name}': with -wan, give NODE.DATACENTER")
    if datacenter != own:
        raise HttpError(
            500,
            f"only {datacenter} can remove its servers: run `rostra force-leave {shell_words(name)}` there. To remove"
            f" the whole datacenter, run `rostra link remove {shell_words(datacenter)}` here",
        )
    return name


ROUTES = (
    no_dc_route("GET", "/v1/agent/members", members, row_by_row, query=parameters("filter wan segment")),
    no_dc_route("PUT", "/v1/agent/join/{address}", join, agent_write, query=parameters("wan")),
    no_dc_route("PUT", "/v1/agent/leave", leave, agent_write),
    no_dc_route("PUT", "/v1/agent/force-leave/{node}", force_leave, operator_write, query=parameters("prune wan")),
)
