"""Adapters that send the outcome of a write back to the server or the agent that requested it."""

from __future__ import annotations

from rostra.server.node.forwarding import Write
from rostra.server.state.dedup import Result
from rostra.wire.errors import NoLeader, RostraError
from rostra.wire.rpc import Served


class Proposed:
    """Sends the result of a forwarded write back to the server that forwarded it.

    The reply is the state machine's raw result tuple, which the forwarding server unwraps.
    """

    __slots__ = ("_request_id", "_served")

    def __init__(self, served: Served, request_id: int) -> None:
        self._served, self._request_id = served, request_id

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
        self._served, self._request_id = served, request_id
        self.submit()

    def completed(self, result: Result) -> None:
        if result[0] == "ok":
            self._served.reply(self._request_id, result[1])
        else:
            self._served.refuse(self._request_id, result[1], result[2])

    def failed(self, error: RostraError) -> None:
        self._served.fail(self._request_id, error)
