"""Maps errors to HTTP statuses and plain-text bodies that start with the reason.

If Consul's clients expect another status or text, a handler raises `HttpError`. A failed write also gets a header that
tells whether it is safe to retry.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from rostra.agent.cluster.interface import Servers
from rostra.agent.http.routing import Response, text_response
from rostra.runtime.observability import conditions
from rostra.server.state.engine.protocols import Command
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied, NoLeader, RostraError, Timeout
from rostra.wire.reasons import Reason
from rostra.wire.rpc import Lost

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


#: On responses to failed writes: refused (a retry would be too), not-done (safe to retry) or unknown.
OUTCOME_HEADER = "X-Rostra-Outcome"

#: "false" if a change was applied locally but is not in the catalog yet.
SYNCED_HEADER = "X-Rostra-Synced"
#: Why the change is not in the catalog.
SYNC_ERROR_HEADER = "X-Rostra-Sync-Error"


class HttpError(Exception):
    """An error with the exact status and text that Consul's clients expect."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = message
        self.headers: dict[str, str] = {}


class UnknownSecret(HttpError):
    """The error for a request whose token does not exist.

    Whatever its HTTP status, the request is logged and throttled as a possible attempt to guess a token.
    """


def error_response(error: BaseException) -> Response:
    """Return the HTTP response for `error`. An unexpected error is logged, and hidden from the client."""
    if isinstance(error, HttpError):
        return text_response(error.message, status=error.status, headers=error.headers)
    if isinstance(error, NoLeader) and error.reason is Reason.OVERLOADED:
        return text_response(error.message, status=429, headers={"Retry-After": "1"})
    if isinstance(error, RostraError):
        return text_response(error.message, status=STATUS.get(error.code, 500))
    if isinstance(error, TimeoutError):
        return text_response("The request took too long", status=500)
    conditions.report_defect("HTTP API", error)
    return text_response("Internal error, see the agent's log", status=500)


def outcome(error: BaseException) -> str:
    """Return the `X-Rostra-Outcome` value for a write that failed with `error`."""
    if isinstance(error, NoLeader):
        return "unknown" if isinstance(error, Lost) else "not-done"
    if isinstance(error, HttpError) and error.status == 408:
        return "not-done"
    if isinstance(error, HttpError) or (isinstance(error, RostraError) and error.code not in ("timeout", "internal")):
        return "refused"
    return "unknown"


def blame_default_token(error: HttpError | Denied) -> HttpError | Denied:
    """Extend the message of a 403 to say that the request had no token, so the agent's default token was checked.

    Other errors are returned unchanged.
    """
    if isinstance(error, HttpError) and error.status != 403:
        return error
    return HttpError(403, f"{error.message} (the request has no token, so this agent's acl.tokens.default decided)")


async def write[Result](servers: Servers, command: Command[Result], caller: Caller) -> Result:
    """Apply a command through the servers, and convert a rejection with `as_write_error`."""
    try:
        return await servers.write(command, caller=caller)
    except BadRequest as e:
        raise as_write_error(e) from None


@contextmanager
def after_write() -> Iterator[None]:
    """Wrap the reads that follow a successful write, so that their failure is not reported as `not-done`."""
    try:
        yield
    except NoLeader as e:
        raise Timeout(f"The change was applied, but reading it back failed: {e.message}") from None


def as_write_error(error: Exception) -> Exception:
    """Convert the state machine's BadRequest to a 500 with the same text, as Consul does."""
    return HttpError(500, error.message) if isinstance(error, BadRequest) else error


@contextmanager
def as_status_500(prefix: str = "") -> Iterator[None]:
    """Report a BadRequest with status 500, as Consul does for much invalid input."""
    try:
        yield
    except BadRequest as e:
        raise HttpError(500, prefix + e.message) from None
