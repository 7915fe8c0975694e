"""`/v1/peering`: makes, shows and deletes peerings, and lists the exported and imported services."""

from typing import Any

from rostra.agent.api.link import call_once
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.cluster.sites.wan_join import rpc_address
from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.schema import fields
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.parameters import parameters, read_body, read_parameters
from rostra.agent.http.routing import Request, Response, Route, json_response, not_forwarded, text_response
from rostra.agent.views.api_json import Json, Shape, rfc3339
from rostra.mesh.fields import Table
from rostra.runtime import fast_json
from rostra.runtime.concurrency.slices import each_in_slices, sorted_in_slices
from rostra.runtime.tls.link_ca import server_name
from rostra.server.state.engine.rows import read_row
from rostra.server.state.federation.exports import NEVER_EXPORTED, Exports
from rostra.server.state.federation.imported import IMPORTED, ImportedService, ImportedServices
from rostra.server.state.federation.link import LinkRow, Links
from rostra.server.state.federation.link_peering import PeeringRow, Peerings
from rostra.server.state.mesh.config_entry import ROUTING_KINDS, ConfigEntries
from rostra.wire.errors import BadRequest
from rostra.wire.methods.peering import (
    PEERING_DELETE,
    PEERING_ESTABLISH,
    PEERING_STREAMS,
    PEERING_TOKEN,
    GivenPeeringToken,
    PeeringTokenRequest,
    StreamStatus,
)
from rostra.wire.values.address import host_port

_OF_BOTH = (
    *fields(types.TEXT, "peer_name"),
    *fields(types.TEXT_MAP, "meta"),
    *fields(types.PARTITION, "partition"),
)
_NEW_TOKEN = Table(_OF_BOTH, fields(types.TEXTS, "server_external_addresses"), is_strict=False)
_GIVEN_TOKEN = Table(_OF_BOTH, fields(types.TEXT, "peering_token"), is_strict=False)
_NO_STREAM = StreamStatus(imported=(), exported=(), heard_ms=0, sent_ms=0)


async def generate_token(request: Request, agent: Agent) -> Response:
    """Creates the peering `PeerName`, and returns the `PeeringToken` with which one other cluster establishes it.

    The token expires after 30 days, and replaces any earlier one. `ServerExternalAddresses` replace the addresses of
    the servers' RPC ports, for example with that of a load balancer. Needs `peering:write`.
    """
    body = read_body(request, _NEW_TOKEN)
    if not body["peer_name"]:
        raise BadRequest("PeerName is required in the payload when generating a new peering token.")
    addresses = [rpc_address(address, agent.config) for address in body["server_external_addresses"] or ()]
    asked = PeeringTokenRequest(name=body["peer_name"], meta=body["meta"] or {}, addresses=addresses)
    return json_response({"PeeringToken": await call_once(agent, PEERING_TOKEN, asked, request.caller)})


async def establish(request: Request, agent: Agent) -> Response:
    """Establishes the peering `PeerName` with the cluster that generated `PeeringToken`. Needs `peering:write`.

    It fails, and stores nothing, if that cluster is unreachable or refuses. It is safe to retry.
    """
    body = read_body(request, _GIVEN_TOKEN)
    for name, field in (("peer_name", "PeerName"), ("peering_token", "PeeringToken")):
        if not body[name]:
            raise BadRequest(f"{field} is required in the payload when establishing a peering.")
    asked = GivenPeeringToken(name=body["peer_name"], meta=body["meta"] or {}, token=body["peering_token"])
    await call_once(agent, PEERING_ESTABLISH, asked, request.caller)
    return json_response({})


async def delete_peering(request: Request, agent: Agent) -> Response:
    """Deletes a peering and its imports at once, even if the peer is unreachable. An unknown name is no error."""
    name = request.require("name", "Must specify a name to delete.")
    await call_once(agent, PEERING_DELETE, {"name": name}, request.caller)
    return Response()


async def peerings(request: Request, agent: Agent) -> Response:
    """Lists the peerings. A blocking query returns when a state changes, but not for a change of `StreamStatus`."""
    response = await request.reads.answer(Peerings(), _PEERING.all)
    return await _with_streams(request, agent, response, "")


async def peering(request: Request, agent: Agent) -> Response:
    """Returns a peering. Needs `peering:read`."""
    name = request.require("name", "Must specify a name to fetch.")
    view = _PEERING.view(name, keep=lambda key, row: key == name)
    response = await request.reads.answer(Peerings(), view)
    if response.body == b"[]":
        return text_response(f'Peering not found for "{name[:64]}"', status=404)
    return await _with_streams(request, agent, response, name)


async def _with_streams(request: Request, agent: Agent, response: Response, name: str) -> Response:
    """Add `StreamStatus` to a list of peerings. With `name`, respond with its only item instead."""
    found = fast_json.loads(response.body)
    if not found:
        return response
    streams = await agent.servers.call(PEERING_STREAMS, {"name": name}, caller=request.caller)
    for one in found:
        stream = streams.get(one["Name"], _NO_STREAM)
        heard, sent = (rfc3339(ms) if ms else None for ms in (stream["heard_ms"], stream["sent_ms"]))
        one["StreamStatus"] = {
            "ImportedServices": stream["imported"] or None,
            "ExportedServices": stream["exported"] or None,
            "LastHeartbeat": heard,
            "LastReceive": heard,
            "LastSend": sent,
        }
    return json_response(found[0] if name else found)


async def exported_services(request: Request, agent: Agent) -> Response:
    """Lists the services that `exported-services` exports, with `*` expanded, and their peers. Needs `mesh:read`."""
    return json_response({"Service": name, "Consumers": {"Peers": peers}} for name, peers in await _exports(request))


async def _exports(request: Request) -> list[tuple[str, list[str]]]:
    """Return the exported services by name, each with its peers."""
    exports, *routing = await request.reads.all(Exports(), *map(ConfigEntries, ROUTING_KINDS))
    rows: dict[Any, Any] = dict(exports.rows)
    listed = rows.pop("", ())
    of_all = {peer async for name, peers in each_in_slices(listed) if name == "*" for peer in peers}
    routed = [key[1] for entries in routing async for key, _ in entries if key[1] != NEVER_EXPORTED]
    found = {name.lower(): (name, set(of_all)) async for name in each_in_slices((*routed, *rows))}
    async for name, peers in each_in_slices(listed):
        if name != "*":
            found.setdefault(name.lower(), (name, set()))[1].update(peers)
    return await sorted_in_slices(
        [(name, sorted(peers)) async for name, peers in each_in_slices(found.values()) if peers]
    )


async def exported_to_peer(request: Request, agent: Agent) -> Response:
    """Lists the names of the services that are exported to `peer`, as Consul's UI and CLI read them."""
    peer = request.query.get("peer")
    exported = each_in_slices(await _exports(request))
    return json_response({"Name": name} async for name, peers in exported if not peer or peer in peers)


async def imported_services(request: Request, agent: Agent) -> Response:
    """Lists the services that peers export to this cluster, and that the token may read."""
    links = await request.reads.rows(Links())
    others = frozenset(name for name, row in links.rows.items() if read_row(LinkRow, row).is_datacenter)

    def is_of_peer(key: Key, row: Row) -> bool:
        one = read_row(ImportedService, row)
        return one.is_exported and one.state == IMPORTED and one.site not in others

    return await request.reads.answer(ImportedServices(), _IMPORTED.view(others, keep=is_of_peer))


def _peering_json(key: Key, row: Row) -> Json:
    link = read_row(LinkRow, row[0])
    own = read_row(PeeringRow, row[1])
    addresses = dict.fromkeys([*link.addresses, *(server[1:3] for server in link.servers)])
    optional = {"Meta": own.meta, "PeerID": own.peer_id, "PeerCAPems": link.ca_pems, "Reason": link.reason}
    if own.has_dialled:  # clients tell the dialling side by these
        optional["PeerServerName"] = server_name(link.datacenter, link.cluster_id)
        optional["PeerServerAddresses"] = [host_port(*address) for address in addresses]
    return {
        "ID": own.id,
        "Name": own.name,
        "State": link.state.upper(),
        **{name: value for name, value in optional.items() if value},
        "Remote": {"Partition": "default" if link.cluster_id else "", "Datacenter": link.datacenter},
        "CreateIndex": link.create_index,
        "ModifyIndex": max(link.modify_index, own.modify_index),
    }


def _imported_json(key: Key, row: Row) -> Json:
    one = read_row(ImportedService, row)
    return {"Service": one.service, "SourcePeer": one.site}


_PEERING = Shape(_peering_json)
_IMPORTED = Shape(_imported_json)

ROUTES = not_forwarded(
    Route("GET", "/v1/peerings", peerings, at_servers, query=read_parameters()),
    Route("GET", "/v1/peering/{name}", peering, at_servers, query=read_parameters()),
    Route("DELETE", "/v1/peering/{name}", delete_peering, at_servers, query=parameters()),
    Route("POST", "/v1/peering/token", generate_token, at_servers, query=parameters()),
    Route("POST", "/v1/peering/establish", establish, at_servers, query=parameters()),
    Route("GET", "/v1/exported-services", exported_services, at_servers, query=read_parameters()),
    Route("GET", "/v1/imported-services", imported_services, at_servers, query=read_parameters()),
    Route(
        "GET",
        "/v1/internal/ui/exported-services",
        exported_to_peer,
        at_servers,
        query=read_parameters("peer"),
        peer_is_source=False,
    ),
)
