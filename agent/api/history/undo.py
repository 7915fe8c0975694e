"""`/v1/rostra/undo/INDEX`: preview and undo one write."""

from rostra.agent.api.history.objects import shown_value
from rostra.agent.api.history.versions import NUMBER, TIMEOUT_S, route
from rostra.agent.context import Agent
from rostra.agent.http.reading.read_options import read_options
from rostra.agent.http.revocations import SOME_ACCESS
from rostra.agent.http.routing import Request, Response, json_response
from rostra.mesh.fields import Json
from rostra.runtime.concurrency.slices import each_in_slices
from rostra.server.state.engine.rows import read_row
from rostra.server.state.history.versions import KV, VersionRow
from rostra.wire.errors import BadRequest, Conflict
from rostra.wire.methods.history import HISTORY_PREVIEW_UNDO, HISTORY_UNDO, Change, Skipped, UndoReport, UndoRequest
from rostra.wire.values.durations import format_time

#: The number of conflicts that an error names.
_NAMED_MAX = 10


async def preview(request: Request, agent: Agent) -> Response:
    """Lists what an [undo](history.md#undo) would change and skip. It is authorized and validated like the undo."""
    asked = UndoRequest(index=_index(request), is_partial=False, mode=read_options(request, agent).mode)
    report = await agent.servers.call(HISTORY_PREVIEW_UNDO, asked, caller=request.caller, timeout_s=TIMEOUT_S)
    return json_response(await _shown(asked, report))


async def undo(request: Request, agent: Agent) -> Response:
    """Reverses the write at an index of the timeline, in one transaction."""
    if request.query.get("partial") not in ("", "true", "false"):
        raise BadRequest("partial must be true or false")
    is_partial = request.query.has("partial") and request.query.get("partial") != "false"
    asked = UndoRequest(index=_index(request), is_partial=is_partial, mode="default")
    report = await agent.servers.call(HISTORY_UNDO, asked, caller=request.caller, timeout_s=TIMEOUT_S, once=True)
    if report["error"]:
        raise Conflict(f"nothing was undone: {report['error']}")
    if report["skipped"] and not report["undo_index"]:
        named = "; ".join(f"{one['name']!r}: {one['detail']}" for one in report["conflicts"][:_NAMED_MAX])
        raise Conflict(f"nothing was undone, because {report['skipped']} of the objects cannot be restored: {named}")
    if report["undo_index"] and report["changes"][0]["kind"] != KV:
        request.revoked = SOME_ACCESS
    return json_response(await _shown(asked, report))


def _index(request: Request) -> int:
    text = request.params["index"]
    if not NUMBER.fullmatch(text):
        raise BadRequest(f"{text[:64]!r} is not an index. To list the writes with their indexes: rostra history list")
    return int(text)


async def _shown(asked: UndoRequest, report: UndoReport) -> Json:
    return {
        "Index": asked["index"],
        "Time": format_time(report["at_ms"]),
        "Counts": dict(zip(("Delete", "Change", "Create"), report["counts"])),
        "Changes": [_change(one) async for one in each_in_slices(report["changes"])],
        "Skipped": report["skipped"],
        "Conflicts": [
            _named(one) | {"Reason": one["reason"], "Detail": one["detail"]}
            async for one in each_in_slices(report["conflicts"])
        ],
        "Error": report["error"],
        "UndoIndex": report["undo_index"],
    }


def _named(item: Change | Skipped) -> Json:
    """Return an object's kind and name as the timeline shows them."""
    return {"Kind": "key" if item["kind"] == KV else item["kind"], "Name": item["name"]}


def _change(change: Change) -> Json:
    values = [shown_value(change["kind"], read_row(VersionRow, row)) for row in change["versions"]]
    return _named(change) | {"Action": change["action"], **dict(zip(("From", "To"), values))}


ROUTES = (route("GET", "undo/{index}", preview), route("PUT", "undo/{index}", undo, "partial"))
