"""The RPC client for a server of another site, which validates every response before it is used."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from rostra.wire.connection import FrameConnection
from rostra.wire.errors import TooLarge
from rostra.wire.frames import PEER_FRAME_BYTES_MAX, unpack_response
from rostra.wire.outcome import Outcome
from rostra.wire.rpc import CHUNK_BYTES, CREDIT_CHUNKS, ByteStream, RpcClient, S

#: The limit on open requests and streams of one connection. The client never exceeds it, so a site that does is
#: disconnected.
OPEN_MAX = 8192
#: The chunks of one stream that may wait to be consumed. Flow control allows about half as many.
QUEUED_CHUNKS_MAX = 2 * CREDIT_CHUNKS + 2
ERROR_CHARS_MAX = 4096


class LinkClient(RpcClient):
    """An `RpcClient` that disconnects on a malformed or unsolicited response. Callers still validate the values."""

    def __init__(self, connection: FrameConnection, hello: Mapping[str, object]) -> None:
        super().__init__(connection, hello, request_bytes_max=PEER_FRAME_BYTES_MAX)
        self._strays_left = 0  # frames that may still arrive for cancelled streams

    def call_for(self, outcome: Outcome, verb: str, *arguments: object) -> None:
        if len(self._calls) + len(self.streams) >= OPEN_MAX:
            outcome.set_exception(_too_many())
        else:
            super().call_for(outcome, verb, *arguments)

    def _open(self, stream: S, verb: str, arguments: Sequence[object]) -> S:
        if len(self._calls) + len(self.streams) >= OPEN_MAX:
            stream._end(_too_many())
            return stream
        return super()._open(stream, verb, arguments)

    def notify(self, request_id: int, verb: str, *arguments: object) -> None:
        if verb == "cancel":
            self._strays_left = min(self._strays_left + 2 * QUEUED_CHUNKS_MAX, OPEN_MAX * QUEUED_CHUNKS_MAX)
        super().notify(request_id, verb, *arguments)

    def decode(self, payload: bytes) -> Any:
        try:
            message = unpack_response(payload)
            self._check(message)
        except ValueError as e:
            self._connection.abort(f"malformed response: {e}")
            raise
        if message[1] == "err":
            return (*message[:3], message[3][:ERROR_CHARS_MAX])
        return message

    def _check(self, message: Any) -> None:
        """Raise ValueError unless `message` is a valid response to an open request."""
        if type(message) is not tuple or len(message) < 3 or type(message[0]) is not int:
            raise ValueError("not an array with a request ID")
        request_id, kind, *rest = message
        types = [type(one) for one in rest[:6]]
        stream = self.streams.get(request_id)
        is_bytes = isinstance(stream, ByteStream)
        if kind == "ok":
            is_valid, is_expected = len(rest) == 1, True
        elif kind == "err":
            is_valid, is_expected = types == [str, str], True
        elif kind == "rows":
            is_valid, is_expected = len(rest) == 5 and types[:2] == [int, int], stream is not None and not is_bytes
        elif kind == "bytes":
            is_valid, is_expected = types == [bytes] and len(rest[0]) <= CHUNK_BYTES, is_bytes
        elif kind == "credit":
            is_valid, is_expected = types == [int] and rest[0] > 0, is_bytes
        else:
            raise ValueError("an unknown kind of frame")
        if not is_valid:
            raise ValueError(f"invalid fields in a frame of the kind {kind}")
        if stream is None and request_id not in self._calls:
            self._strays_left -= 1
            if self._strays_left < 0:
                raise ValueError("it belongs to no open request")
        elif not is_expected:
            raise ValueError(f"a frame of the kind {kind} does not fit its request")
        elif stream is not None and stream.queued >= QUEUED_CHUNKS_MAX:
            raise ValueError("more chunks than flow control allows")


def _too_many() -> TooLarge:
    return TooLarge(f"more than {OPEN_MAX} open requests and watches on a link to another datacenter")
