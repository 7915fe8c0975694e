"""`/v1/operator/overrides`: tokens and connections that this datacenter refuses, whatever its primary says."""

from rostra.acl.intention_marks import without_namespace
from rostra.agent.api.connect.odd_names import refuse_odd_names
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.parameters import parameters, read_parameters
from rostra.agent.http.routing import Request, Response, Route, json_response, not_forwarded
from rostra.agent.views.api_json import Shape, rfc3339
from rostra.server.state.engine.rows import read_row
from rostra.server.state.federation.local_override import (
    TOKEN,
    AddLocalDeny,
    BlockRow,
    BlockToken,
    DenyRow,
    LocalOverrides,
    RemoveLocalDeny,
    UnblockToken,
)
from rostra.wire.errors import BadRequest
from rostra.wire.methods.primary import OVERRIDES_OFFERED


def _show(key: Key, row: Row) -> dict[str, object]:
    stored = read_row(BlockRow, row) if key[0] == TOKEN else read_row(DenyRow, row)
    return _named(key) | {"CreateTime": rfc3339(stored.created_ms), "CreateIndex": stored.create_index}


def _named(key: Key) -> dict[str, object]:
    if key[0] == TOKEN:
        return {"Kind": key[0], "AccessorID": key[1]}
    return {"Kind": key[0], "SourceName": key[1], "DestinationName": key[2]}


_OVERRIDES = Shape(_show)


async def list_overrides(request: Request, agent: Agent) -> Response:
    """Lists this datacenter's blocked tokens (`Kind` is `token`) and local denies (`intention`).

    Beyond Consul: Consul has no local overrides.
    """
    return await request.reads.answer(LocalOverrides(), _OVERRIDES.all)


async def list_offered(request: Request, agent: Agent) -> Response:
    """Lists the overrides that secondaries have reported to this primary, each with its `Datacenter`."""
    offered = await agent.servers.call(OVERRIDES_OFFERED, {}, caller=request.caller)
    return json_response([{"Datacenter": one[0]} | _named(tuple(one[1:])) for one in offered])


async def block_token(request: Request, agent: Agent) -> Response:
    """Blocks a token in this datacenter, until it is unblocked. Returns false if it was already blocked."""
    command = BlockToken(request.params["accessor"].lower())
    return json_response(await agent.servers.write(command, caller=request.caller))


async def unblock_token(request: Request, agent: Agent) -> Response:
    """Removes the block of a token. Returns false if it was not blocked."""
    command = UnblockToken(request.params["accessor"].lower())
    return json_response(await agent.servers.write(command, caller=request.caller))


async def add_deny(request: Request, agent: Agent) -> Response:
    """Adds a deny in this datacenter that wins over every intention. Returns false if it already existed."""
    await refuse_odd_names(request, *_pair(request))
    return json_response(await agent.servers.write(AddLocalDeny(*_pair(request)), caller=request.caller))


async def remove_deny(request: Request, agent: Agent) -> Response:
    """Removes a local deny. Returns false if there was none."""
    return json_response(await agent.servers.write(RemoveLocalDeny(*_pair(request)), caller=request.caller))


def _pair(request: Request) -> tuple[str, str]:
    source, destination = (without_namespace(request.query.get(name)) for name in ("source", "destination"))
    if not source or not destination:
        raise BadRequest("specify the services with ?source= and ?destination=")
    return source, destination


_PATH = "/v1/operator/overrides"
_PAIR = parameters("source destination")
ROUTES = not_forwarded(
    Route("GET", _PATH, list_overrides, at_servers, query=read_parameters()),
    Route("GET", _PATH + "/offered", list_offered, at_servers, query=parameters()),
    Route("PUT", _PATH + "/token/{accessor}", block_token, at_servers, query=parameters()),
    Route("DELETE", _PATH + "/token/{accessor}", unblock_token, at_servers, query=parameters()),
    Route("PUT", _PATH + "/intention", add_deny, at_servers, query=_PAIR),
    Route("DELETE", _PATH + "/intention", remove_deny, at_servers, query=_PAIR),
)
