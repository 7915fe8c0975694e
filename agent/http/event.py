"""`/v1/event/`: fires user events, and lists those that are meant for this node."""

from __future__ import annotations

import functools
import uuid
from base64 import b64encode

from rostra.agent.cluster.servers_port import Key, Row
from rostra.agent.context import Agent
from rostra.agent.http.declared import parameters, read_parameters
from rostra.agent.http.errors import HttpError, write
from rostra.agent.http.permissions import at_servers
from rostra.agent.http.reads import answer
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.agent.http.shapes import Shape
from rostra.server.state.event import EventRow, Events, FireEvent
from rostra.server.state.rows import read_row
from rostra.wire.errors import BadRequest
from rostra.wire.pattern import pattern

#: What `rostra exec` fires: only agents ask for it, and by its name.
_OF_EXEC = "_rexec"
#: (id, tags) of each service of this agent.
Services = tuple[tuple[str, tuple[str, ...]], ...]


async def fire(request: Request, agent: Agent) -> Response:
    """Fires an event with the body as its payload. Regular expressions say for which nodes, services and tags."""
    name = request.require("name", "Missing name")
    node, service, tag = (_filter(request, which) for which in ("node", "service", "tag"))
    if tag and not service:
        raise HttpError(500, "Cannot provide tag filter without service filter")
    event = EventRow(str(uuid.uuid4()), name, request.body, node, service, tag)
    await write(agent.servers, FireEvent(*event[:6]), request.caller)
    return json_response(_json(event))


async def every(request: Request, agent: Agent) -> Response:
    """The last 256 events that are meant for this node.

    Better: those from before the agent's start, too.
    """
    name, node = request.query.get("name"), agent.node_name
    services = tuple(sorted((service_id, service.row.tags) for service_id, service in agent.local.services.items()))

    def keep(key: Key, row: Row) -> bool:
        event = read_row(EventRow, row)
        is_asked = event.name == name if name else event.name != _OF_EXEC
        return is_asked and _is_meant(event, node, services)

    response = await answer(request, agent, Events(), _EVENTS.view(name, services, keep=keep))
    response.hot = None  # it depends on the services of this node, too
    return response


def _json(event: EventRow) -> dict[str, object]:
    return {
        "ID": event.id,
        "Name": event.name,
        "Payload": b64encode(event.payload).decode() if event.payload else None,
        "NodeFilter": event.node_filter,
        "ServiceFilter": event.service_filter,
        "TagFilter": event.tag_filter,
        "Version": 1,
        "LTime": event.create_index,
    }


def _is_meant(event: EventRow, node: str, services: Services) -> bool:
    if not _fits(event.node_filter, node):
        return False
    for service_id, tags in services:
        has_tag = not event.tag_filter or any(_fits(event.tag_filter, tag) for tag in tags)
        if has_tag and _fits(event.service_filter, service_id):
            return True
    return not event.service_filter


def _filter(request: Request, which: str) -> str:
    text = request.query.get(which)
    try:
        pattern(text)
    except BadRequest as e:
        raise HttpError(500, f"Invalid {which} filter: {e.message}") from None
    return text


@functools.lru_cache(maxsize=16_384)
def _fits(filter_: str, text: str) -> bool:
    """An event that another client wrote may have a filter that is none: it fits nothing."""
    try:
        return not filter_ or pattern(filter_)(text)
    except BadRequest:
        return False


_EVENTS = Shape(lambda key, row: _json(read_row(EventRow, row)))

ROUTES = (
    Route("PUT", "/v1/event/fire/{name}", fire, at_servers, query=parameters("node service tag")),
    Route("GET", "/v1/event/list", every, at_servers, query=read_parameters("name"), datacenter=False),
)
