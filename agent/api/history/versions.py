"""`/v1/rostra/history/OBJECT` and `/v1/rostra/rollback/OBJECT`: list, read, purge and restore earlier versions.

`/v1/rostra/history/status`, `prefix` and `limits`: which keys have history, and how much of it is kept.
"""

import re
import time
from base64 import b64encode
from collections.abc import AsyncIterator, Sequence
from functools import wraps

from msgspec.structs import astuple, replace

from rostra.agent.api.history.objects import add_actors, listed_version, read_history, read_reach
from rostra.agent.api.history.rollback import check_jwt, roll_back
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.errors import HttpError
from rostra.agent.http.parameters import MODES, add_warning, parameters
from rostra.agent.http.reading.read_options import read_options
from rostra.agent.http.routing import Handler, Request, Response, Route, json_response
from rostra.agent.http.time_range import time_ms
from rostra.mesh.entries import INTENTIONS, kind_named
from rostra.mesh.fields import Json
from rostra.runtime.concurrency.slices import each_in_slices, sorted_in_slices
from rostra.server.state.engine.rows import KVRow, read_row
from rostra.server.state.history.commands import DisableHistory, EnableHistory, PurgeVersions, SetHistoryLimits
from rostra.server.state.history.points import Point, check_gaps, check_reach, not_recorded
from rostra.server.state.history.queries import (
    ChangesRow,
    EnabledPrefixes,
    HistoryUsage,
    KeyAtRow,
    TreeAt,
    TreeChanges,
    UsageRow,
)
from rostra.server.state.history.rollback import RollbackKey, RollbackTree
from rostra.server.state.history.selection import Selection
from rostra.server.state.history.versions import CONFIG, INTENTION, KV, POLICY, SECRET_ENTRY, LimitsRow, ScopeRow
from rostra.server.state.key_value.kv import GetKey
from rostra.wire.errors import BadRequest, Conflict, Denied, RostraError
from rostra.wire.methods.history import (
    HISTORY_CHECK_ROLLBACK,
    HISTORY_PREVIEW_PURGE,
    PurgeReport,
    PurgeRequest,
    RollbackRequest,
    Version,
)
from rostra.wire.reasons import Reason
from rostra.wire.values.durations import format_time
from rostra.wire.values.text import common_prefix

NUMBER = re.compile("[0-9]{1,18}")
#: How far a time may be ahead of this agent's clock. The leader's clock dates the versions.
_CLOCK_SKEW_MS = 60_000
#: The time limit of a preview or an undo, which a server interleaves with its other work.
TIMEOUT_S = 60.0
#: The number of a tree's newest writes that are listed.
LISTED_MAX = 1000


async def read(request: Request, agent: Agent) -> Response:
    """Lists an object's [versions](history.md), newest first. With `?at`, it returns the object as it was then."""
    selection = _selection(request, agent)
    if request.query.has("at"):
        point = _point(request, "at")
        if selection.is_tree:
            return json_response(await state_at(request, selection, point))
        history = await read_history(request, selection)
        shown = history.shown(history.at(point))
        return json_response([] if shown["Value"] is None else [{"Name": history.name, **shown}])
    if selection.is_tree:
        items = await listed(request, selection)
        _, _, index, at_ms = (await read_reach(request, selection)).scope
    else:
        history = await read_history(request, selection)
        items = await history.listed()
        index, at_ms = history.first_point
    await add_actors(request, selection, items)
    return json_response({"Since": {"Index": index, "Time": format_time(at_ms)}, "Versions": items})


async def purge(request: Request, agent: Agent) -> Response:
    """Erases the values of an object's earlier versions in this datacenter."""
    selection = _selection(request, agent)
    command = PurgeVersions(
        selection.of_kind, selection.name, selection.source, selection.is_prefix, number(request, "version")
    )
    report = await _purge_report(request, agent, "default")
    rewritten = report["rewritten"]
    commands = [replace(command, name=name, is_prefix=False, version=index) for name, index in rewritten]
    if report["count"] > len(rewritten):
        commands.append(command)
    count = 0
    for one in commands:
        count += await agent.servers.write(one, caller=request.caller)
    return await _purge_response(request, report, count)


async def preview_purge(request: Request, agent: Agent) -> Response:
    """Lists the versions that a purge would erase, and the equal values that would remain."""
    report = await _purge_report(request, agent, read_options(request, agent).mode)
    return await _purge_response(request, report, report["count"])


async def _purge_report(request: Request, agent: Agent, mode: str) -> PurgeReport:
    asked = PurgeRequest(selection=astuple(_selection(request, agent)), version=number(request, "version"), mode=mode)
    return await agent.servers.call(HISTORY_PREVIEW_PURGE, asked, caller=request.caller, timeout_s=TIMEOUT_S)


async def _purge_response(request: Request, report: PurgeReport | None, count: int) -> Response:
    body: Json = {"Purged": count}
    if report is not None:
        body["Versions"] = await _listed(report["versions"])
        body["Remaining"] = report["copy_count"]
        body["Copies"] = await _listed(report["copies"])
    response = json_response(body)
    if not count and (version := number(request, "version")) is not None:
        add_warning(response, f"nothing is purged: index {version} selects no earlier version that still has a value")
    return response


async def _listed(versions: Sequence[Version]) -> list[Json]:
    return [
        {"Name": name, "Index": index, "Time": format_time(at_ms), "Current": is_current}
        async for name, index, at_ms, is_current in each_in_slices(versions)
    ]


async def _check_rollback(request: Request, agent: Agent, point: Point, mode: str) -> Json:
    """Return the `Time` and `Error` of a rollback's preview. Raises BadRequest for an index in the future."""
    asked = RollbackRequest(selection=astuple(_selection(request, agent)), point=tuple(point), mode=mode)
    found = await agent.servers.call(HISTORY_CHECK_ROLLBACK, asked, caller=request.caller, timeout_s=TIMEOUT_S)
    at_ms = point.at_ms or found["at_ms"]
    return {"Time": format_time(at_ms) if at_ms else None, "Error": found["error"]}


async def preview(request: Request, agent: Agent) -> Response:
    """Lists what a rollback would change, with the values for its `?to` and `?cas`."""
    selection = _selection(request, agent)
    point = _point(request, "to")
    fixed = {"To": format_time(point.at_ms) if point.at_ms else str(point.at_index)}  # a duration would move on
    changes = await (_preview_tree if selection.is_tree else _preview_object)(request, selection, point)
    checked = await _check_rollback(request, agent, point, read_options(request, agent).mode)
    if selection.source and any(change["To"] for change in changes["Changes"]):
        try:
            await check_jwt(request, selection, point)
        except (Conflict, Denied) as e:
            checked["Error"] = checked["Error"] or e.message
    return json_response(fixed | changes | checked)


async def _preview_object(request: Request, selection: Selection, point: Point) -> Json:
    history = await read_history(request, selection)
    wanted = history.shown(history.at(point))
    current = history.shown(history.current)
    keys = (await request.reads.rows(GetKey(selection.name))).rows if selection.of_kind == KV else {}
    if wanted["Value"] is None:
        action = "delete"
    elif current["Value"] is None:
        action = "create"
    else:
        action = "change"
    change = {
        "Name": history.name,
        "Action": action,
        "Locked": any(read_row(KVRow, row).session for row in keys.values()),
        "From": current["Value"],
        "To": wanted["Value"],
    }
    return {"CAS": history.last_change, "Changes": [] if wanted == current else [change]}


async def rollback(request: Request, agent: Agent) -> Response:
    """Restores an object's state at `?to` in one write. With `?cas`, it refuses to undo a change after that index."""
    selection = _selection(request, agent)
    point = _point(request, "to")
    cas = number(request, "cas")
    if selection.of_kind == KV:
        command = (RollbackTree if selection.is_tree else RollbackKey)(selection.name, *point, cas)
        changed, undo_index = await agent.servers.write(command, caller=request.caller)
    else:
        await _check_rollback(request, agent, point, "default")
        changed, undo_index = await roll_back(request, agent, selection, point, cas)
    return json_response({"Changed": changed, "UndoIndex": undo_index})


def _selection(request: Request, agent: Agent) -> Selection:
    if "key" in request.params:
        if request.query.flag("recurse"):
            return Selection(KV, request.params["key"], is_prefix=True)
        return Selection(KV, request.require("key", "Missing key name"))
    if "policy" in request.params:
        if not agent.config.acl_enabled:
            raise HttpError(401, "ACL support disabled")
        return Selection(POLICY, request.require("policy", "Missing policy ID or name"))
    if "entry" not in request.params:
        if not request.query.get("source") or not request.query.get("destination"):
            raise BadRequest("an intention needs ?source and ?destination")
        return Selection(INTENTION, request.query.get("destination"), request.query.get("source"))
    kind, _, name = request.params["entry"].partition("/")
    if not name:
        raise BadRequest("the path must end with the entry's KIND/NAME")
    kind = kind_named(kind).name
    if kind == SECRET_ENTRY:
        raise BadRequest(f"{SECRET_ENTRY} entries have no history, because they hold private keys")
    return Selection(INTENTION, name) if kind == INTENTIONS else Selection(CONFIG, f"{kind}/{name}")


def number(request: Request, name: str) -> int | None:
    """Return a parameter that is a whole number, or None if it is not given. Raises BadRequest."""
    if not request.query.has(name):
        return None
    if not NUMBER.fullmatch(request.query.get(name)):
        raise BadRequest(f"{name} must be a whole number of at most 18 digits")
    return int(request.query.get(name))


def _point(request: Request, name: str) -> Point:
    text = request.query.get(name)
    if NUMBER.fullmatch(text):
        return Point(int(text))
    now_ms = int(time.time() * 1000)
    try:
        at_ms = time_ms(name, text or "-", now_ms)
    except BadRequest:
        raise BadRequest(
            f"{text[:64]!r} is not valid for ?{name}: give an index, a duration before now such as 90m or 7d,"
            " or a time with its zone such as 2026-03-01T03:00:00Z"
        ) from None
    if at_ms > now_ms + _CLOCK_SKEW_MS:
        raise BadRequest(f"{text} is in the future: it is now {format_time(now_ms)}")
    return Point(at_ms=max(at_ms, 1))


async def status(request: Request, agent: Agent) -> Response:
    """Lists the key prefixes that have [history](history.md). With `operator:read`, it adds limits and usage."""
    prefixes, usage = await request.reads.all(EnabledPrefixes(), HistoryUsage())
    scopes = sorted(read_row(ScopeRow, row) for row in prefixes.rows.values())
    listed = [{"Prefix": one.prefix, "Index": one.since_index, "Time": format_time(one.since_ms)} for one in scopes]
    body: Json = {"Prefixes": listed, "Limits": None, "Usage": {}}
    for kind, fields in usage.rows.items():
        row = read_row(UsageRow, fields)
        limits = read_row(LimitsRow, row.limits)
        body["Limits"] = {"Versions": limits.versions, "Days": limits.days, "SizeMiB": limits.size_mib}
        body["Usage"][kind] = {
            "Versions": row.versions,
            "Bytes": row.size_bytes,
            "MaxBytes": limits.bytes_for(str(kind)),
        }
    return json_response(body)


async def enable(request: Request, agent: Agent) -> Response:
    """Keeps the earlier versions of all keys with this prefix. Returns false if it was enabled already."""
    return json_response(await agent.servers.write(EnableHistory(request.params["key"]), caller=request.caller))


async def disable(request: Request, agent: Agent) -> Response:
    """Disables a prefix and deletes its versions. Returns false if a shorter prefix still keeps them."""
    return json_response(await agent.servers.write(DisableHistory(request.params["key"]), caller=request.caller))


async def set_limits(request: Request, agent: Agent) -> Response:
    """Changes the given limits of the history."""
    command = SetHistoryLimits(number(request, "versions"), number(request, "days"), number(request, "size-mib"))
    await agent.servers.write(command, caller=request.caller)
    return json_response(True)


def route(method: str, path: str, handler: Handler, names: str = "") -> Route:
    """Return a route below `/v1/rostra/` that responds with 410 to a point that the history does not have."""

    @wraps(handler)
    async def handle(request: Request, agent: Agent) -> Response:
        if request.ignored and method != "GET":  # such as ?preview, or a misspelled ?version
            raise BadRequest(f"unknown {request.ignored[0]}, so nothing was done")
        try:
            response = await handler(request, agent)
        except RostraError as e:
            if e.reason is Reason.NOT_IN_HISTORY:
                raise HttpError(410, e.message) from None
            raise
        if any(result.rows.hides for result in request.reads.results):
            response.headers["X-Consul-Results-Filtered-By-ACLs"] = "true"
        return response

    query = parameters(names) | MODES if method == "GET" else parameters(names)
    return Route(method, f"/v1/rostra/{path}", handle, at_servers, query=query)


_OBJECTS = {"kv/{key}": "recurse", "config/{entry}": "", "intention": "source destination", "policy/{policy}": ""}
_OF_OBJECTS = tuple(
    route(method, f"{action}/{path}", handler, f"{of_action} {of_object}")
    for path, of_object in _OBJECTS.items()
    for method, action, handler, of_action in (
        ("GET", "history", read, "at partial" if of_object == "recurse" else "at"),
        ("DELETE", "history", purge, "version"),
        ("GET", "purge", preview_purge, "version"),
        ("GET", "rollback", preview, "to"),
        ("PUT", "rollback", rollback, "to cas"),
    )
)
ROUTES = (
    *_OF_OBJECTS,
    route("GET", "history/status", status),
    route("PUT", "history/prefix/{key}", enable),
    route("DELETE", "history/prefix/{key}", disable),
    route("PUT", "history/limits", set_limits, "versions days size-mib"),
)


# Reads the history of all keys with a prefix.


async def listed(request: Request, selection: Selection) -> list[Json]:
    """Return one item per write, newest first. It has the number of changed keys, and their common prefix."""
    writes: dict[int, tuple[str, str, int, str, int]] = {}
    async for key, row in await request.reads.rows(TreeChanges(selection.name)):
        for index, at_ms, action in read_row(ChangesRow, row).changes:
            first, _, _, others, count = writes.get(index) or (key, key, at_ms, action, 0)
            writes[index] = (first, key, at_ms, action if action == others else "changed", count + 1)
    items = []
    indexes = await sorted_in_slices(writes)
    async for index in each_in_slices(reversed(indexes[-LISTED_MAX:])):
        first, last, at_ms, action, count = writes[index]
        shared = common_prefix(first, last)
        items.append(listed_version(shared, index, at_ms, action) | {"Keys": count})
    return items


async def state_at(request: Request, selection: Selection, point: Point) -> list[Json]:
    """Return the keys at a point. With `?partial`, a key whose version is gone has an `Error` instead of a value."""
    items: list[Json] = []
    async for key, row in _rows_at(request, selection, point, is_preview=False):
        if not row.problem:
            items.append({"Name": key, "Value": b64encode(row.value or b"").decode(), "Flags": row.flags})
        elif request.query.has("partial"):
            items.append({"Name": key, "Error": row.problem})
        else:
            raise not_recorded(row.problem)
    return items


async def _preview_tree(request: Request, selection: Selection, point: Point) -> Json:
    changes = []
    last_change = 0
    async for key, row in _rows_at(request, selection, point, is_preview=True):
        if row.problem:
            raise not_recorded(row.problem)
        if row.value is None:
            action = "delete"
        elif row.exists_now:
            action = "change"
        else:
            action = "create"
        changes.append({"Name": key, "Action": action, "Locked": row.is_locked})
        last_change = max(last_change, row.changed_index)
    return {"CAS": last_change, "Changes": changes}


async def _rows_at(
    request: Request, selection: Selection, point: Point, *, is_preview: bool
) -> AsyncIterator[tuple[str, KeyAtRow]]:
    result = await request.reads.rows(TreeAt(selection.name, *point, is_preview))
    reach = await read_reach(request, selection)
    check_reach(selection.name, reach.scope, point)
    check_gaps(reach.gaps, point)
    async for key, fields in result:
        yield key, read_row(KeyAtRow, fields)
