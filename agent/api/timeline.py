"""`/v1/rostra/timeline` and `/v1/rostra/health-history/`: what changed, in the order of time."""

from collections.abc import Sequence
from contextlib import aclosing

import msgpack

from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.parameters import parameters
from rostra.agent.http.reading.read_options import read_options
from rostra.agent.http.routing import JSON_TYPE, Request, Response, Route, dump_json
from rostra.agent.http.time_range import time_range
from rostra.agent.views.api_json import as_array, rfc3339
from rostra.runtime.concurrency.slices import next_slice
from rostra.server.state.history.timeline import FLAP_DAMPING, HEALTH_GUARD, HEALTH_KINDS, KINDS, Entry
from rostra.wire.errors import BadRequest
from rostra.wire.methods.timeline import ENTRIES_MAX, TIMELINE_READ, TimelineQuery

LIMIT = 200
_HOLDERS = {FLAP_DAMPING: "flap damping", HEALTH_GUARD: "the health guard"}
_OF_INSTANCES = {
    "added": "registered",
    "removed": "deregistered",
    "held": "failed, but the health guard shows it as passing",
    "released": "released by the health guard, and shown as failing",
}


async def timeline(request: Request, agent: Agent) -> Response:
    """Lists the changes of the catalog, configuration entries, intentions, ACLs and keys that the caller may read, and
    snapshot restores.

    `service` is the name of one service, and `kind` a comma-separated list. See [the timeline](history.md#timeline).
    """
    kinds = set(filter(None, request.query.get("kind").split(","))) or set(KINDS)
    for kind in sorted(kinds - {"health", *KINDS}):
        raise BadRequest(f"kind is {kind[:32]!r}; it must be one or more of health, {', '.join(KINDS)}")
    if "health" in kinds:
        kinds.update(HEALTH_KINDS)
    return await _entries(request, agent, sorted(kinds), service=request.query.get("service"))


async def service_history(request: Request, agent: Agent) -> Response:
    """Lists the [health history](history.md#health-history) of a service, its sidecars and its nodes."""
    return await _entries(request, agent, HEALTH_KINDS, service=request.require("service", "Missing service name"))


async def node_history(request: Request, agent: Agent) -> Response:
    """Lists the [health history](history.md#health-history) of a node and its instances."""
    return await _entries(request, agent, HEALTH_KINDS, node=request.require("node", "Missing node name"))


async def _entries(
    request: Request, agent: Agent, kinds: Sequence[str], *, service: str = "", node: str = ""
) -> Response:
    limit = request.query.get("limit") or str(LIMIT)
    if not limit.isdecimal() or len(limit) > 9 or not 0 < int(limit) <= ENTRIES_MAX:
        raise BadRequest(f"limit is {limit[:32]!r}; it must be a number from 1 to {ENTRIES_MAX}")
    since_ms, until_ms = time_range(request)
    mode = read_options(request, agent).mode
    query = TimelineQuery(
        since_ms=since_ms, until_ms=until_ms, kinds=kinds, service=service, node=node, limit=int(limit), mode=mode
    )
    if request.query.get("deleted") not in ("", "true", "false"):
        raise BadRequest("deleted must be true or false")
    if request.query.has("deleted"):
        query["only_deleted"] = request.query.get("deleted") != "false"
    return Response(200, await _download(request, agent, query), {"Content-Type": JSON_TYPE})


async def _download(request: Request, agent: Agent, query: TimelineQuery) -> bytes:
    messages = msgpack.Unpacker()
    parts: list[bytes] = []
    about: dict[str, int] = {}
    async with (
        agent.summary_slots,
        aclosing(agent.servers.download(TIMELINE_READ, query, caller=request.caller)) as sent,
    ):
        async for piece in sent:
            messages.feed(piece)
            for message in messages:
                if isinstance(message, dict):
                    about = message
                else:
                    parts += [dump_json(_json(Entry(*row[: len(Entry._fields)]), token)) for row, token in message]
                    await next_slice()
    rest = dump_json({"More": about["more"], "HealthBegins": rfc3339(about["begins_ms"])})
    return b'{"Entries":%b,%b' % (await as_array(parts), rest[1:])


def _json(entry: Entry, token_description: str) -> dict[str, object]:
    return {
        "Time": rfc3339(entry.at_ms),
        "Index": entry.state_index,
        "Kind": entry.kind,
        "Action": entry.action,
        "Name": entry.name,
        "Count": entry.objects,
        "Node": entry.node,
        "Service": entry.service,
        "Status": entry.status,
        "PreviousStatus": entry.previous_status,
        "Output": entry.output,
        "HeldBy": entry.held_by,
        "AccessorID": entry.accessor,
        "TokenDescription": token_description,
        "Subject": entry.subject,
        "Summary": _summary(entry),
        "Changes": [{"Field": field, "Old": old, "New": new} for field, old, new in entry.changes],
    }


def _summary(entry: Entry) -> str:
    if entry.is_expired:
        return "expired"
    if entry.kind in ("instance", "node"):
        return _OF_INSTANCES.get(entry.action, entry.action)
    if entry.kind != "check":
        action = {"added": "created", "removed": "deleted"}.get(entry.action, entry.action)
        return f"{entry.objects} keys {action}" if entry.objects > 1 else action
    if entry.action in ("added", "removed"):
        return f"added as {entry.status}" if entry.status else "removed"
    change = (
        f"still {entry.status}"
        if entry.status == entry.previous_status
        else f"{entry.previous_status} -> {entry.status}"
    )
    if not entry.held_by:
        return change
    verb = "released" if entry.action == "released" else "held back"
    return f"{change}, {verb} by {_HOLDERS.get(entry.held_by, entry.held_by)}"


_RANGE = "since until limit stale consistent"
ROUTES = (
    Route("GET", "/v1/rostra/timeline", timeline, at_servers, query=parameters(f"{_RANGE} service kind deleted")),
    Route("GET", "/v1/rostra/health-history/service/{service}", service_history, at_servers, query=parameters(_RANGE)),
    Route("GET", "/v1/rostra/health-history/node/{node}", node_history, at_servers, query=parameters(_RANGE)),
)
