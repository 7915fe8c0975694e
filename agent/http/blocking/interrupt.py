"""Interrupts an agent-local blocking query or stream when its token's permissions change.

For queries that wait on the servers, the servers end the watch themselves. Requests that wait for a leaf certificate, a
proxy snapshot, a local service or a log line wait only on the agent, so the agent has to interrupt them.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing

from rostra.agent.cluster.access.token_watches import TokenState
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import May, check_permissions
from rostra.agent.http.blocking.driver import run_handler
from rostra.agent.http.errors import HttpError
from rostra.agent.http.routing import Request, Response, Route
from rostra.wire.errors import Denied


class _Interrupted(Exception):
    pass


async def blocking_answer(request: Request, route: Route, agent: Agent) -> Response:
    """Run the route's handler, restarting it whenever the token's permissions change while it waits.

    Raises a 403 if the new permissions no longer allow the request.
    """
    known = agent.token_watches.state(request.token)
    if known is not None and known.can != request.can:  # the change may have come while the request was authorized
        await check_permissions(request, agent, route.may)
    while True:
        try:
            return await _unless(request, agent, run_handler(request, route, agent), lambda now: now.can != request.can)
        except _Interrupted:
            await check_permissions(request, agent, route.may)


async def while_allowed(
    request: Request, agent: Agent, may: May, pieces: AsyncGenerator[bytes]
) -> AsyncGenerator[bytes]:
    """Yield the chunks of a streamed response, and stop when the caller loses the permission to read it.

    `may` is the route's ACL check, which is repeated before each chunk. Raises Denied if it fails.
    """
    async with aclosing(pieces):
        try:
            while (piece := await _next_piece(request, agent, may, anext(pieces, None))) is not None:
                await check_permissions(request, agent, may)
                yield piece
        except HttpError as e:
            raise Denied(e.message) if e.status == 403 else e from None


async def _next_piece(request: Request, agent: Agent, may: May, piece: Awaitable[bytes | None]) -> bytes | None:
    """Return the next piece of a streamed response, or None at its end or when the token loses the permission."""
    try:
        return await _unless(request, agent, piece, lambda now: not may(now.can, request, agent))
    except _Interrupted:
        await check_permissions(request, agent, may)
        return None


async def _unless[T](request: Request, agent: Agent, work: Awaitable[T], matters: Callable[[TokenState], bool]) -> T:
    def interrupt(state: TokenState) -> None:
        if not scope.expired() and (not state.exists or matters(state)):
            scope.reschedule(0)

    try:
        async with asyncio.timeout(None) as scope:
            with agent.token_watches.following(request.token, interrupt):
                return await work
    except TimeoutError:
        if scope.expired():
            raise _Interrupted from None
        raise
