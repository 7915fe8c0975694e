"""`/v1/event/`: fires user events, and lists the events whose filters match this node."""

import re
import sys
import uuid
import zlib
from base64 import b64encode

from rostra.agent.api import no_dc_route
from rostra.agent.cluster.caching.row_set import Rendering
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.errors import HttpError, as_status_500, write
from rostra.agent.http.parameters import parameters, read_parameters
from rostra.agent.http.reading.reads import Reads
from rostra.agent.http.routing import JSON_TYPE, Request, Response, Route, json_response
from rostra.agent.views.api_json import Shape
from rostra.runtime.caches.sized_cache import sized_cache
from rostra.server.state.discovery.event import EventRow, Events, FireEvent
from rostra.server.state.engine.rows import read_row
from rostra.wire.errors import BadRequest, NoLeader
from rostra.wire.values.pattern import pattern

#: The event of `rostra exec`. It is listed only if requested by name, which only agents do.
_OF_EXEC = "_rexec"
_ID = re.compile(rb'\{"ID":"([^"]*)"')
#: (id, tags) of each service of this agent.
Services = tuple[tuple[str, tuple[str, ...]], ...]


async def fire(request: Request, agent: Agent) -> Response:
    """Fires an event with the body as its payload. Regular expressions select the nodes, services and tags."""
    name = request.require("name", "Missing name")
    node, service, tag = (_filter(request, which) for which in ("node", "service", "tag"))
    if tag and not service:
        raise HttpError(500, "Cannot provide tag filter without service filter")
    event = EventRow(str(uuid.uuid4()), name, request.body, node, service, tag)
    if not agent.is_remote:
        await agent.start_index.ensure_known(agent.servers)  # it must precede this event
    await write(agent.servers, FireEvent(*event[:6]), request.caller)
    return json_response(_json(event))


async def every(request: Request, agent: Agent) -> Response:
    """Lists those of the datacenter's last 256 events that select this node, and were fired after the agent started.

    As in Consul, `X-Consul-Index` is computed from the newest event's ID, so it may also decrease.
    """
    reads = request.reads
    if reads.options.mode != "stale":
        await agent.start_index.ensure_known(agent.servers)
    start_index = agent.start_index.index  # until it is known, all events are earlier ones
    after = start_index or sys.maxsize
    name = request.query.get("name")
    node = agent.node_name
    services = tuple(sorted((service_id, service.row.tags) for service_id, service in agent.local.services.items()))

    def keep(key: Key, row: Row) -> bool:
        event = read_row(EventRow, row)
        is_asked = event.name == name if name else event.name != _OF_EXEC
        return is_asked and event.create_index > after and _is_meant(event, node, services)

    reads.untracked()  # this node's services
    response = await _answer(reads, _EVENTS.view(name, services, after, keep=keep))
    response.headers["X-Rostra-Start-Index"] = str(start_index or reads.index)
    index = _index_of(response.body)
    response.headers["X-Consul-Index"] = str(index)
    reads.own_index = index
    return response


async def _answer(reads: Reads, view: Rendering) -> Response:
    """Respond with the events. Without a leader, a blocking query gets those that its watch has received.

    It must not fail: after an error, Consul's Go client passes all events to its handler again.
    """
    try:
        return await reads.answer(Events(), view)
    except NoLeader:
        rows = await reads.last_watched_rows(Events())
        if rows is None:
            raise
    rendered, _ = await rows.render(view)
    return Response(200, rendered.body, {"Content-Type": JSON_TYPE})


def _index_of(events: bytes) -> int:
    """Return the `X-Consul-Index` of an encoded event list: the XOR of the two halves of the last event's UUID.

    An empty list has the index 1. Consul's Go client computes the same value for each event, to find out which events
    are new.
    """
    ids = _ID.findall(events)
    try:
        number = uuid.UUID(ids[-1].decode()).int if ids else 0
    except ValueError:  # an event that was written with an ID of another form
        number = zlib.crc32(ids[-1]) << 32
    return (number >> 64) ^ (number & (2**64 - 1)) or 1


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
    if not _matches(event.node_filter, node):
        return False
    for service_id, tags in services:
        has_tag = not event.tag_filter or any(_matches(event.tag_filter, tag) for tag in tags)
        if has_tag and _matches(event.service_filter, service_id):
            return True
    return not event.service_filter


def _filter(request: Request, which: str) -> str:
    text = request.query.get(which)
    with as_status_500(f"Invalid {which} filter: "):
        pattern(text)
    return text


@sized_cache(16 << 20, bytes_per_char=4)
def _matches(filter_: str, text: str) -> bool:
    """Return whether a filter matches `text`. An empty filter matches everything, and an invalid one nothing."""
    try:
        return not filter_ or pattern(filter_)(text)
    except BadRequest:
        return False


_EVENTS = Shape(lambda key, row: _json(read_row(EventRow, row)))

ROUTES = (
    Route("PUT", "/v1/event/fire/{name}", fire, at_servers, query=parameters("node service tag")),
    no_dc_route("GET", "/v1/event/list", every, at_servers, query=read_parameters("name")),
)
