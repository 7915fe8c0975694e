"""`GET /v1/operator/audit`: who has written what, from the log of the server that this agent talks to."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Any

from rostra.agent.context import Agent
from rostra.agent.http.declared import parameters
from rostra.agent.http.permissions import at_servers
from rostra.agent.http.routing import Request, Response, Route
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest

LIMIT = 100


async def audit(request: Request, agent: Agent) -> Response:
    """Entries of the log, a JSON object a line, oldest first: the last `limit` (100; 0 is all) that fit. Values of keys
    and secrets are in none. Each line is bound to those before, and the last one is signed.

    `name`: part of what it was done on. `verify`: whether each kept part of the log is as it was written, instead.
    """
    limit = request.query.get("limit") or str(LIMIT)
    if not limit.isdecimal() or len(limit) > 9:
        raise BadRequest(f"limit must be a number, not {limit[:32]!r}")
    asked: dict[str, Any] = {name: request.query.get(name) for name in ("actor", "kind", "name")}
    asked |= {"limit": int(limit), "verify": request.query.has("verify")}
    return Response(headers={"Content-Type": "application/x-ndjson"}, pieces=_lines(agent, asked, request.caller))


async def _lines(agent: Agent, asked: dict[str, Any], caller: Caller) -> AsyncGenerator[bytes, None]:
    async for piece in agent.servers.download("audit.read", asked, caller=caller):
        yield piece


ROUTES = (
    Route(
        "GET",
        "/v1/operator/audit",
        audit,
        at_servers,
        query=parameters("limit actor kind name verify"),
        streams="answer",
    ),
)
