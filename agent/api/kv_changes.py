"""`/v1/rostra/changes/kv/`: a watch of a key prefix that returns only what has changed.

A response depends on the client's cursor, so a server computes each one. Between responses, all clients of a prefix and
token wait on one watch of the prefix's index. The agent holds no keys.
"""

import asyncio
import re
import time
from contextlib import suppress
from typing import Any

from rostra.agent.cluster.caching.live import Live
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.parameters import parameters
from rostra.agent.http.reading.read_headers import anonymous
from rostra.agent.http.reading.read_options import blocking_wait_s
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.agent.views.api_json import dump_kv
from rostra.runtime import fast_json
from rostra.server.state.key_value.kv import PrefixIndex
from rostra.wire.errors import BadRequest, RostraError
from rostra.wire.methods.kv import KV_CHANGES, PAGE_KEYS_MAX, ChangesPage, ChangesRequest

#: The pause after a write that was not for this client, such as one of a key that it may not read.
_PAUSE_S = 0.1


async def changes(request: Request, agent: Agent) -> Response:
    """Returns the keys with this prefix that have changed or were deleted since `?cursor`. With `?wait`, it waits for a
    change. See [Change-only watches](key-changes.md).

    Beyond Consul: a watch of a prefix does not receive all keys after each change.
    """
    asked = _arguments(request)
    deadline = time.monotonic() + (blocking_wait_s(request, agent) if request.query.get("wait") else 0.0)
    page = await _read_page(request, agent, asked)
    pause_s = 0.0
    while page["is_idle"] and time.monotonic() < deadline:
        await asyncio.sleep(pause_s)
        pause_s = _PAUSE_S
        with suppress(RostraError):  # the read that follows reports the error, if it persists
            watch = agent.results.live(PrefixIndex(asked["prefix"]), token=request.token)
            await _wait_beyond(watch, page["index"], deadline)
        asked["cursor"] = page["cursor"]
        page = await _read_page(request, agent, asked)
    body = {
        "Reset": bool(page["reset"]),
        "ResetReason": page["reset"],
        "Changed": (fast_json.Fragment(dump_kv("", row)) for row in page["changed"]),
        "Deleted": page["deleted"],
        "More": page["more"],
        "Cursor": page["cursor"],
    }
    return json_response(body, headers={"X-Consul-Index": str(page["index"]), **anonymous(request, agent)})


def _arguments(request: Request) -> ChangesRequest:
    query = request.query
    if query.has("index"):  # ignoring it would make the client's loop spin
        raise BadRequest("this route takes no ?index: give the Cursor of the previous response as ?cursor, and ?wait")
    limit = query.get("limit", str(PAGE_KEYS_MAX))
    if not re.fullmatch("[0-9]{1,9}", limit) or not 1 <= int(limit) <= PAGE_KEYS_MAX:
        raise BadRequest(f"?limit must be a number from 1 to {PAGE_KEYS_MAX}")
    return {
        "prefix": request.params["key"],
        "cursor": query.get("cursor"),
        "limit": int(limit),
        "consistent": query.has("consistent"),
    }


async def _read_page(request: Request, agent: Agent, asked: ChangesRequest) -> ChangesPage:
    return await agent.servers.call(KV_CHANGES, asked, caller=request.caller)


async def _wait_beyond(watch: Live[Any], index: int, deadline: float) -> None:
    """Wait until the watch passes `index` or goes back, or until the deadline. Raises the watch's error."""
    epoch = watch.epoch
    has_time = await watch.ready(deadline - time.monotonic())
    while has_time and watch.index <= index and watch.epoch == epoch:
        has_time = await watch.wait_change(watch.version, deadline - time.monotonic())


ROUTES = (
    Route(
        "GET", "/v1/rostra/changes/kv/{key}", changes, at_servers, query=parameters("cursor limit wait consistent ns")
    ),
)
