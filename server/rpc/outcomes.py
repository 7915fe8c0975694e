"""Sends the outcome of a request back to the server or the agent that made it."""

from collections.abc import Awaitable, Callable

from rostra.runtime.observability import conditions
from rostra.runtime.observability.log import RateLimited, get
from rostra.runtime.observability.tracebacks import describe
from rostra.server.node.forwarding import Write
from rostra.server.state.engine.dedup import Result
from rostra.wire.errors import BadRequest, Internal, NoLeader, RostraError, from_wire
from rostra.wire.rpc import Served

_malformed = RateLimited(get("rpc"), 60.0)


async def settle(
    reply: Callable[[object], None], fail: Callable[[RostraError], None], work: Callable[[], Awaitable[object]]
) -> None:
    """Await `work()`, and pass its result to `reply` or its error to `fail`.

    `work` is a function rather than a coroutine object, because a stopping server may never start this task. A
    coroutine object would then be left unawaited.
    """
    try:
        reply(await work())
    except RostraError as e:
        fail(e)
    except (TypeError, ValueError, LookupError) as e:
        # Missing or mistyped arguments are the peer's mistake, so tell the peer.
        log_malformed(e)
        fail(BadRequest(f"malformed arguments: {type(e).__name__}: {e}"))
    except Exception as e:
        fail(unforeseen("request", e))


def log_malformed(error: Exception) -> None:
    """Log where a request was found to be malformed, because a bug in its handler looks the same."""
    place = describe(error)
    _malformed.warn("a request is malformed, or its handler has a bug", key=place, error=place)


def unforeseen(what: str, error: Exception) -> Internal:
    """Log an unexpected exception in a request, and return the error that the peer gets instead."""
    conditions.report_defect("RPC requests", error, verb=what)
    return Internal(f"{what}: unforeseen error")


class Proposed:
    """Sends the result of a forwarded write back to the server that forwarded it.

    The reply is the state machine's raw result tuple, which the forwarding server unwraps.
    """

    __slots__ = ("_request_id", "_served")

    def __init__(self, served: Served, request_id: int) -> None:
        self._served = served
        self._request_id = request_id

    def done(self) -> bool:
        return False

    def set_result(self, result: object) -> None:
        self._served.reply(self._request_id, result)

    def set_exception(self, error: Exception) -> None:
        self._served.fail(self._request_id, error if isinstance(error, RostraError) else NoLeader())


class AgentWrite(Write):
    """An agent's write, whose outcome is sent on the agent's connection."""

    __slots__ = ("_request_id", "_served")

    def answer(self, served: Served, request_id: int) -> None:
        self._served = served
        self._request_id = request_id
        self.submit()

    def completed(self, result: Result) -> None:
        if result[0] == "ok":
            self._served.reply(self._request_id, result[1])
        else:
            self.failed(from_wire(*result[1:]))

    def failed(self, error: RostraError) -> None:
        self._served.fail(self._request_id, error)
