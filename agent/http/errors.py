"""The one table from the error taxonomy to HTTP. Bodies are plain text that starts with the reason, as clients expect.

Clients of Consul match texts and statuses that differ from our taxonomy: a handler raises `HttpError` for those. As
500 says little, a change that failed also has a header that tells whether repeating it could do it twice.
"""

from __future__ import annotations

import asyncio

from rostra.agent.cluster.interface import Result, Servers
from rostra.agent.http.routing import Response, text_response
from rostra.runtime.log import get
from rostra.server.state.protocols import Command
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied, NoLeader, RostraError
from rostra.wire.rpc import Lost

log = get("http")

STATUS = {
    "bad_request": 400,
    "denied": 403,
    "not_found": 404,
    "conflict": 409,
    "too_large": 413,
    "no_leader": 500,
    "timeout": 500,
    "internal": 500,
}


#: On answers to failed changes: refused (and would be again), not-done (safe to repeat), unknown (perhaps done).
OUTCOME_HEADER = "X-Rostra-Outcome"

#: "false" on answers to changes that are done here and not in the catalog yet, and why in the second one.
SYNCED_HEADER, SYNC_ERROR_HEADER = "X-Rostra-Synced", "X-Rostra-Sync-Error"


class HttpError(Exception):
    """A status and text that Consul's clients know."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = message
        self.headers: dict[str, str] = {}


class UnknownSecret(HttpError):
    """The refusal of a token that does not exist. Whatever its status, it is logged and throttled as a guess."""


def error_response(error: BaseException) -> Response:
    """What the client is told. Anything unexpected is logged here, once, and never shown."""
    if isinstance(error, HttpError):
        return text_response(error.message, status=error.status, headers=error.headers)
    if isinstance(error, RostraError):
        return text_response(error.message, status=STATUS.get(error.code, 500))
    if isinstance(error, (TimeoutError, asyncio.TimeoutError)):
        return text_response("The request took too long", status=500)
    log.err("a request failed", exc_info=error)
    return text_response("Internal error, see the agent's log", status=500)


def outcome(error: BaseException) -> str:
    """What became of a change that ended with this."""
    if isinstance(error, NoLeader):
        return "unknown" if isinstance(error, Lost) else "not-done"
    if isinstance(error, HttpError) and error.status == 408:
        return "not-done"
    if isinstance(error, HttpError) or (isinstance(error, RostraError) and error.code not in ("timeout", "internal")):
        return "refused"
    return "unknown"


def blame_default_token(error: HttpError | Denied) -> HttpError | Denied:
    """A refusal of who brought no token says whose it was: else everybody looks for a mistake in the request."""
    if isinstance(error, HttpError) and error.status != 403:
        return error
    return HttpError(403, f"{error.message} (the request has no token, so this agent's acl.tokens.default decided)")


async def write(servers: Servers, command: Command[Result], caller: Caller) -> Result:
    """`servers.write`, with its errors as `as_write_error` gives them."""
    try:
        return await servers.write(command, caller=caller)
    except BadRequest as e:
        raise as_write_error(e) from None


def as_write_error(error: Exception) -> Exception:
    """A refusal by the state is 500 with its text, as Consul answers refusals of its servers."""
    return HttpError(500, error.message) if isinstance(error, BadRequest) else error
