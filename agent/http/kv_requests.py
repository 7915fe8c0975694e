"""Runs the reads and writes of `/v1/kv/`, with the bookkeeping that only keys need.

- `blocking/lock_clients.py` must know the locks that clients have tried to acquire.
- A blocking query of an empty listing follows the rule in `agent/cluster/caching/listing_indexes.py`.
"""

from __future__ import annotations

from contextlib import suppress

from rostra.agent.cluster.caching.row_set import Rendering
from rostra.agent.context import Agent
from rostra.agent.http.errors import write
from rostra.agent.http.reading.plain_read import PlainRead
from rostra.agent.http.reading.reads import Stage
from rostra.agent.http.routing import Request, Response
from rostra.server.state.key_value.kv import KeyNames, ListKeys, SetKey
from rostra.wire.errors import RostraError

_WATCH_START_S = 1.0


async def answer_tree(request: Request, agent: Agent, prefix: str, view: Rendering) -> Response:
    """Respond with all keys that have this prefix, or with a 404 if there are none."""
    if request.blocks:
        return await answer_listing(request, agent, ListKeys(prefix), view, missing="")
    plain = PlainRead(ListKeys, view, missing="", on_missing=agent.listing_indexes.discard)
    return await request.reads.answer_plain(plain, prefix)


async def answer_listing(
    request: Request, agent: Agent, listing: ListKeys | KeyNames, view: Rendering, *, missing: str | None
) -> Response:
    """Respond with a listing, like `Reads.answer`. If it is empty, a higher index ends a blocking query."""
    reads = request.reads
    given = reads.options.index
    if given and reads.stage is Stage.ARRIVED:
        watch = agent.results.live_if_ready(listing, token=request.token)
        if agent.listing_indexes.is_recent(listing.prefix, given):
            with suppress(RostraError):  # the read reports the error
                await agent.results.live(listing, token=request.token).ready(min(reads.options.wait_s, _WATCH_START_S))
        elif watch is not None and watch.is_current and not watch.rows:
            reads.stage = Stage.FINAL  # only a server knows of distant writes
    response = await reads.answer(listing, view, missing=missing)
    if response.status == 404:
        reads.content = reads.index
        if not given:
            agent.listing_indexes.discard(listing.prefix, reads.index)
        elif reads.index > given:
            agent.listing_indexes.add(listing.prefix, reads.index)
    return response


async def write_key(request: Request, agent: Agent, command: SetKey) -> bool:
    """Apply `command` like `write`, after noting the lock that it acquires or releases."""
    agent.known_locks.note(command)
    return await write(agent.servers, command, request.caller)
