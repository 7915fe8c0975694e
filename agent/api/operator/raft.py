"""`/v1/operator/` and `/v1/status/`: the Raft configuration, the leader, and autopilot's settings and health.

Each route calls an RPC method on any server, and results are never cached. The leader decides every membership change.
The agent never retries such a change: if the response is lost, it reads the list of servers to learn whether the change
took effect. JSON fields and HTTP statuses match Consul's, with additions for each server's voting status, the servers
that wait to be admitted, and `AutoAdmitServers`.
"""

import asyncio
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.fields import given
from rostra.agent.definitions.schema import api_name, fields
from rostra.agent.http.admission.permissions import at_servers, operator_read, operator_write
from rostra.agent.http.errors import HttpError, write
from rostra.agent.http.parameters import decode_body, parameters, read_body
from rostra.agent.http.reading.read_headers import age_headers
from rostra.agent.http.reading.read_options import read_options
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.mesh.fields import Table
from rostra.runtime.clocks.timestamps import show_time
from rostra.server.state.discovery.catalog import Nodes
from rostra.server.state.engine.rows import AutopilotRow, NodeRow, read_row
from rostra.server.state.membership.operator import COUNT_MAX, MILLISECONDS_MAX, Autopilot, SetAutopilot
from rostra.server.state.transfer.restore import RAISED_INDEX_MAX, RaiseIndex
from rostra.wire.errors import BadRequest, NoLeader, NotFound, RostraError, Timeout
from rostra.wire.methods import Method
from rostra.wire.methods.raft import (
    AUTOPILOT_HEALTH,
    FEATURE_LIST,
    RAFT_ADD_PEER,
    RAFT_CONFIGURATION,
    RAFT_REMOVE_PEER,
    RAFT_TRANSFER_LEADER,
    RAFT_WAITING,
    ClusterHealth,
    RaftConfiguration,
    RaftMember,
    RaftServer,
    ServerHealth,
    ServerSelector,
    WaitingServer,
)
from rostra.wire.methods.status import STATUS_LEADER, STATUS_PEERS
from rostra.wire.values.durations import MILLISECOND, format_duration

#: The Raft protocol version that Consul reports. Its clients decode it as a string.
RAFT_PROTOCOL = "3"
VOTER = "voter"
REPLICA = "replica"
Members = Sequence[RaftMember]
#: The timeout for a change.
CHANGE_S = 14.0
#: The timeout for reading the list before and after a change. All three steps fit into a request's deadline.
LOOK_S = 7.5
#: After this long without a leader, a request for the list of servers fails at once. An election takes less.
LEADERLESS_MS = 3000
FIND_LEADER_S = 2.0
_NEVER = "0001-01-01T00:00:00Z"
_DIGITS = re.compile(r"[0-9]{1,20}")

# -- servers -----------------------------------------------------------------------------------------------------------


async def leader(request: Request, agent: Agent) -> Response:
    """Returns the leader's address, or an empty string if there is no leader."""
    read_options(request, agent)
    if request.is_offline:
        return json_response("")
    return json_response(await agent.servers.call(STATUS_LEADER, {}, caller=request.caller) or "")


async def peers(request: Request, agent: Agent) -> Response:
    """Lists the addresses of the servers."""
    read_options(request, agent)
    if request.is_offline and agent.offline is not None:
        return json_response(agent.offline.peers())
    addresses = await agent.servers.call(STATUS_PEERS, {}, caller=request.caller)
    return json_response(list(addresses or ()))


async def raft_configuration(request: Request, agent: Agent) -> Response:
    """Lists the servers. With `?stale`, it returns the queried server's list, even if there is no leader.

    Beyond Consul: it shows which servers vote and, if the leader responds, which are waiting to be admitted.
    """
    stale = read_options(request, agent).mode == "stale"
    if not stale and not agent.is_remote:
        known = await agent.servers.barrier("stale")
        if not known.known_leader and known.last_contact_ms > LEADERLESS_MS:
            try:  # fail fast, but let a server that has just started find its leader
                async with asyncio.timeout(FIND_LEADER_S):
                    await agent.servers.barrier("default")
            except NoLeader, TimeoutError:
                raise NoLeader("No cluster leader: use ?stale for this server's last known list") from None
    configuration = agent.servers.call(RAFT_CONFIGURATION, {"stale": stale}, caller=request.caller)
    waiting: Sequence[WaitingServer] = ()
    last_index: dict[str, int] = {}
    if stale:
        answer = await configuration
    else:
        waiting_servers = agent.servers.call(RAFT_WAITING, {}, caller=request.caller)
        answer, waiting, last_index = await asyncio.gather(
            configuration, waiting_servers, _last_indexes(request, agent)
        )
    servers = [
        {
            **_server(row),
            "Leader": row["leader"],
            "ProtocolVersion": RAFT_PROTOCOL,
            "LastIndex": last_index.get(row["id"], 0),
            "Voter": row["suffrage"] == VOTER,
            "Suffrage": row["suffrage"],
        }
        for row in answer["members"]
    ]
    asking = [
        {
            **_server(row),
            "Suffrage": row["suffrage"],
            "WaitingFor": format_duration(int(row["waiting_s"] * 1000) * MILLISECOND),
            "LastHeard": format_duration(int(row.get("heard_s", 0) * 1000) * MILLISECOND),
            "Problem": row["problem"],
        }
        for row in waiting
    ]
    return json_response({"Servers": servers, "Index": answer["index"], "Waiting": asking})


async def remove_peer(request: Request, agent: Agent) -> Response:
    """Removes a server from the cluster, by its ID or address.

    Beyond Consul: the response says whether the server was removed, even if the leader changes meanwhile.
    """
    given = {name: value for name in ("id", "address") if (value := request.query.get(name))}
    if not given:
        raise BadRequest(
            "Bad request: Must specify either ?id with the server's ID or ?address with IP:port of peer to remove"
        )
    if len(given) > 1:
        raise BadRequest("Bad request: Must specify only one of ?id or ?address")
    ((name, value),) = given.items()
    answer = await _configuration(request, agent)
    members = answer["members"]
    # A name is accepted as an ID. This is unambiguous: no node has another node's name as its ID.
    matching = {row["id"] for row in members if row.get(name) == value or (name == "id" and row["name"] == value)}
    if not matching:
        there = ", ".join(f"{row['name']} ({row['address']})" for row in members)
        gone = next((r for r in answer.get("removed", ()) if value in (r["id"], r["name"], r["address"])), None)
        why = f"; autopilot removed {gone['name']} {gone['ago_s']} s ago, because it had failed" if gone else ""
        raise HttpError(500, f'{name} "{value}" was not found in the Raft configuration{why}; there are {there}')
    args = {"address": value} if name == "address" else {"id": next(iter(matching))}
    await _change(
        request,
        agent,
        RAFT_REMOVE_PEER,
        args,
        lambda members: matching.isdisjoint(row["id"] for row in members),
    )
    return Response(200)


async def add_peer(request: Request, agent: Agent) -> Response:
    """Admits a server that is waiting to join. The request must be sent to the agent of a server.

    Beyond Consul: Consul admits every server that joins. Rostra asks for approval, because a server receives all
    secrets. A join token for servers or `AutoAdmitServers` replaces the approval.
    """
    args = {name: value for name in ("name", "id") if (value := request.query.get(name))}
    if len(args) != 1:
        choice = "only one of" if args else "either"
        raise BadRequest(f"Bad request: the waiting server to admit must be named by {choice} ?name= or ?id=")
    ((name, value),) = args.items()
    row = await _change(
        request, agent, RAFT_ADD_PEER, args, lambda members: next((m for m in members if m.get(name) == value), None)
    )
    return json_response({**_server(row), "Voter": row["suffrage"] == VOTER, "Suffrage": row["suffrage"]})


async def transfer_leader(request: Request, agent: Agent) -> Response:
    """Transfers leadership to another server, or to the server with the given ID."""
    wanted = request.query.get("id")

    def done(members: Members) -> RaftMember | None:
        return next((m for m in members if wanted in (m["id"], m["name"]) and m["leader"]), None)

    try:
        row = await _change(request, agent, RAFT_TRANSFER_LEADER, {"id": wanted} if wanted else {}, done)
    except NotFound:
        try:  # accept a name in place of an ID
            row = await _change(request, agent, RAFT_TRANSFER_LEADER, {"name": wanted}, done)
        except NotFound as e:
            raise HttpError(500, f'id "{wanted}" was not found in the Raft configuration: {e.message}') from None
    return json_response({"Success": True, "Leader": _server(row)})


async def _change[T](
    request: Request,
    agent: Agent,
    method: Method[ServerSelector, RaftServer],
    args: ServerSelector,
    done: Callable[[Members], T | None],
) -> RaftServer | T:
    """Request a Raft membership change once, without retries, and return the affected server.

    After a timeout or NotFound, the change may still have been applied. The current list of servers is then read and
    passed to `done`. If `done` returns a result, the change took effect and that result is returned. Otherwise the
    original error is raised.
    """
    try:
        return await agent.servers.call(method, args, caller=request.caller, timeout_s=CHANGE_S, once=True)
    except (NotFound, Timeout) as e:
        # The response may be lost because the change succeeded: it removed the leader or this agent's server.
        try:
            found = done((await _configuration(request, agent))["members"])
        except RostraError:
            raise e from None
        if not found:
            raise
        return found


async def _configuration(request: Request, agent: Agent) -> RaftConfiguration:
    return await agent.servers.call(RAFT_CONFIGURATION, {}, caller=request.caller, timeout_s=LOOK_S)


def _server(row: RaftServer) -> dict[str, object]:
    return {"ID": row["id"], "Node": row["name"] or "(unknown)", "Address": row["address"]}


# -- autopilot ---------------------------------------------------------------------------------------------------------


async def health(request: Request, agent: Agent) -> Response:
    """Reports the health of the servers. If they are unhealthy, the status is 429 with the same body."""
    answer = await _health(request, agent)
    servers = [
        {
            "ID": row["id"],
            "Name": row["name"],
            "Address": row["address"],
            "SerfStatus": row["serf_status"],
            "Version": row["version"],
            "Leader": row["leader"],
            **_condition(row),
            "Voter": row["suffrage"] == VOTER,
            "Suffrage": row["suffrage"],
        }
        for row in answer["servers"]
    ]
    body = {"Healthy": answer["healthy"], "FailureTolerance": answer["failure_tolerance"], "Servers": servers}
    return json_response(body, status=200 if answer["healthy"] else 429)


async def state(request: Request, agent: Agent) -> Response:
    """Reports the health of the servers by ID, in the format of Consul 1.9 and later. The status is 200 even if they
    are unhealthy.
    """
    answer = await _health(request, agent)
    names = tuple(row["name"] for row in answer["servers"])
    nodes = (await request.reads.fetch(Nodes(only=names))).rows
    metas = {name: read_row(NodeRow, row).meta for name, row in nodes.items()}
    servers = {
        row["id"]: {
            "ID": row["id"],
            "Name": row["name"],
            "Address": row["address"],
            "NodeStatus": row["serf_status"],
            "Version": row["version"],
            **_condition(row),
            "ReadReplica": row["suffrage"] == REPLICA,
            "Status": _status(row),
            "Meta": metas.get(row["name"], {}),
            "NodeType": "read-replica" if row["suffrage"] == REPLICA else VOTER,
        }
        for row in answer["servers"]
    }
    body = {
        "Healthy": answer["healthy"],
        "FailureTolerance": answer["failure_tolerance"],
        "OptimisticFailureTolerance": answer["failure_tolerance"],
        "Servers": servers,
        "Leader": answer["leader"],
        "Voters": [row["id"] for row in answer["servers"] if row["suffrage"] == VOTER],
        "ReadReplicas": [row["id"] for row in answer["servers"] if row["suffrage"] == REPLICA],
    }
    return json_response(body)


async def _last_indexes(request: Request, agent: Agent) -> dict[str, int]:
    """Return the last Raft index of each server by its ID. Only the leader knows them."""
    with suppress(RostraError):
        return {row["id"]: row["last_index"] for row in (await _health(request, agent))["servers"]}
    return {}


async def _health(request: Request, agent: Agent) -> ClusterHealth:
    read_options(request, agent)
    return await agent.servers.call(AUTOPILOT_HEALTH, {}, caller=request.caller)


def _condition(row: ServerHealth) -> dict[str, object]:
    contact_ms = row["last_contact_ms"]
    return {
        "LastContact": "-1ns" if contact_ms is None else format_duration(contact_ms * MILLISECOND),
        "LastTerm": row["last_term"],
        "LastIndex": row["last_index"],
        "Healthy": row["healthy"],
        "StableSince": show_time(row["stable_since_ms"] // 1000) if row["healthy"] else _NEVER,
        **({"Reason": row["reason"]} if row.get("reason") else {}),
    }


def _status(row: ServerHealth) -> str:
    if row["leader"]:
        return "leader"
    return VOTER if row["suffrage"] == VOTER else "non-voter"


async def configuration(request: Request, agent: Agent) -> Response:
    """Returns the autopilot configuration."""
    entry = await request.reads.rows(Autopilot())
    row = read_row(AutopilotRow, entry.rows[""])
    return json_response(
        {
            "CleanupDeadServers": row.cleanup_dead_servers,
            "LastContactThreshold": format_duration(row.last_contact_threshold_ms * MILLISECOND),
            "MaxTrailingLogs": row.max_trailing_logs,
            "MinQuorum": row.min_quorum,
            "ServerStabilizationTime": format_duration(row.server_stabilization_time_ms * MILLISECOND),
            "AutoAdmitServers": row.auto_admit_servers,
            **_WITHOUT_USE,
            "CreateIndex": row.create_index,
            "ModifyIndex": row.modify_index,
        },
        headers=age_headers(request.reads.barrier),
    )


async def set_configuration(request: Request, agent: Agent) -> Response:
    """Replaces the autopilot configuration. Omitted fields get their defaults, except that `AutoAdmitServers` keeps its
    value. Only the agent of a server can enable that field.

    Returns false if `?cas` is not the current ModifyIndex.
    """
    command = _configuration_of(request, _cas(request))
    return json_response(bool(await write(agent.servers, command, request.caller)))


async def raise_index(request: Request, agent: Agent) -> Response:
    """Makes all indexes and each next `LockIndex` continue far above `Above`, for a migration. It cannot be undone."""
    above = read_body(request, _INDEX, by=given).get("above") or 0
    if not 0 < above <= RAISED_INDEX_MAX:
        raise BadRequest(f"Above must be between 1 and {RAISED_INDEX_MAX}")
    index = await write(agent.servers, RaiseIndex(above), request.caller)
    return json_response({"Index": index})


_INDEX = Table(fields(types.WHOLE, "above"))
#: Settings of Consul's Enterprise edition that its API always shows.
_WITHOUT_USE: dict[str, object] = {"RedundancyZoneTag": "", "DisableUpgradeMigration": False, "UpgradeVersionTag": ""}
_CONFIGURATION = Table(
    fields(types.SWITCH, "cleanup_dead_servers auto_admit_servers disable_upgrade_migration"),
    fields(types.NANOSECONDS, "last_contact_threshold server_stabilization_time"),
    fields(types.WHOLE, "max_trailing_logs min_quorum"),
    fields(types.TEXT, "redundancy_zone_tag upgrade_version_tag"),
    fields(types.UNREAD, "create_index modify_index"),
)


def _configuration_of(request: Request, cas: int | None) -> SetAutopilot:
    body = decode_body(request, _CONFIGURATION, "Error parsing autopilot config", by=given)
    for name, value in body.items():
        if value and api_name(name) in _WITHOUT_USE:
            raise BadRequest(f"{api_name(name)} is a setting of Consul Enterprise and not supported: leave it out")
    settings: dict[str, Any] = {
        "cleanup_dead_servers": body.get("cleanup_dead_servers"),
        "last_contact_threshold_ms": _ms(body, "last_contact_threshold"),
        "max_trailing_logs": _count(body, "max_trailing_logs"),
        "min_quorum": _count(body, "min_quorum"),
        "server_stabilization_time_ms": _ms(body, "server_stabilization_time"),
        # Optional, because Consul's clients write back only the fields that they know.
        "auto_admit_servers": body.get("auto_admit_servers"),
    }
    return SetAutopilot(**{name: value for name, value in settings.items() if value is not None}, cas=cas)


def _ms(body: dict[str, Any], name: str) -> int | None:
    """Return the duration `body[name]` in milliseconds, rounded up, or None if absent. Raises BadRequest."""
    ms = None if body.get(name) is None else -(-body[name] // MILLISECOND)
    if ms is not None and not 0 <= ms <= MILLISECONDS_MAX:
        most = format_duration(MILLISECONDS_MAX * MILLISECOND)
        raise BadRequest(f"Request decode failed: {api_name(name)} must be a duration from 0s to {most}")
    return ms


def _count(body: Mapping[str, int | None], name: str) -> int | None:
    value = body.get(name)
    if value is not None and not 0 <= value <= COUNT_MAX:
        raise BadRequest(f"Request decode failed: {api_name(name)} must be a number from 0 to {COUNT_MAX}")
    return value


def _cas(request: Request) -> int | None:
    if not request.query.has("cas"):
        return None
    text = request.query.get("cas")
    if not _DIGITS.fullmatch(text) or int(text) >= 2**64:
        raise BadRequest(f'Bad request: Error parsing cas value: ?cas must be an index (ModifyIndex), not "{text}"')
    return int(text)


# -- features ----------------------------------------------------------------------------------------------------------


async def features(request: Request, agent: Agent) -> Response:
    """Lists the features that a supported release lacks, and the servers that must be upgraded to enable each.

    Beyond Consul: Consul has no such list. Prefer `/v1/rostra/features`, because a future Consul may use
    `/v1/operator/features` for something else.
    """
    read_options(request, agent)
    answer = await agent.servers.call(FEATURE_LIST, {}, caller=request.caller)
    return json_response(
        {
            "Level": answer["level"],
            "Wanted": answer["wanted"],
            "Features": [
                {"Name": row["name"], "Level": row["level"], "InForce": row["in_force"], "Reason": row["reason"]}
                for row in answer["features"]
            ],
            "Servers": [
                {
                    "Node": row["name"],
                    "Version": row["version"],
                    "Level": row["level"],
                    "MaxLevel": row.get("max_level", 0),
                }
                for row in answer["servers"]
            ],
        }
    )


async def utilization(request: Request, agent: Agent) -> Response:
    """404, as in Consul's community edition: this report is about an Enterprise licence."""
    raise HttpError(
        404, "operator utilization requires Consul Enterprise. /v1/operator/usage counts what is registered"
    )


ROUTES = (
    Route("GET", "/v1/operator/utilization", utilization, operator_read, query=parameters()),
    Route("GET", "/v1/status/leader", leader, at_servers, query=parameters()),
    Route("GET", "/v1/status/peers", peers, at_servers, query=parameters()),
    Route("GET", "/v1/operator/raft/configuration", raft_configuration, at_servers, query=parameters("stale")),
    Route("DELETE", "/v1/operator/raft/peer", remove_peer, operator_write, query=parameters("id address")),
    Route("POST", "/v1/operator/raft/peer", add_peer, operator_write, query=parameters("id name"), forwards=False),
    Route("POST", "/v1/operator/raft/transfer-leader", transfer_leader, at_servers, query=parameters("id")),
    Route("PUT", "/v1/operator/raft/transfer-leader", transfer_leader, at_servers, query=parameters("id")),
    Route(
        "GET",
        "/v1/operator/autopilot/configuration",
        configuration,
        at_servers,
        query=parameters("stale consistent"),
        repeatable=True,
    ),
    Route("PUT", "/v1/operator/autopilot/configuration", set_configuration, at_servers, query=parameters("cas")),
    Route("GET", "/v1/operator/autopilot/health", health, at_servers, query=parameters()),
    Route("GET", "/v1/operator/autopilot/state", state, at_servers, query=parameters()),
    Route("PUT", "/v1/rostra/index", raise_index, at_servers, query=parameters()),
    Route("GET", "/v1/operator/features", features, at_servers, query=parameters()),
    Route("GET", "/v1/rostra/features", features, at_servers, query=parameters()),
)
