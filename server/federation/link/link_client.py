"""The RPC client for a server of another site, which validates every response before it is used."""

from collections.abc import Mapping, Sequence
from typing import Any

from rostra.wire.errors import TooLarge
from rostra.wire.outcome import Outcome
from rostra.wire.rpc import CHUNK_BYTES, CREDIT_CHUNKS, ByteStream, RpcClient, Stream
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.transport.frames import PEER_FRAME_BYTES_MAX, unpack_response

#: The limit on open requests and streams of one connection. The client never exceeds it, so a site that does is
#: disconnected.
OPEN_MAX = 8192
#: The chunks of one byte stream that may wait to be consumed. Flow control allows about half as many.
QUEUED_CHUNKS_MAX = 2 * CREDIT_CHUNKS + 2
#: A watch sends each update whole, whatever its credit. So the rows that wait to be consumed are limited in bytes, over
#: all streams of the connection. A chunk counts as at least `_CHUNK_BYTES_MIN`.
QUEUED_ROW_BYTES_MAX = 64 << 20
_CHUNK_BYTES_MIN = 1 << 10
#: The frames that may still arrive for a stream after it was cancelled.
STRAYS_OF_A_STREAM = 1024
ERROR_CHARS_MAX = 4096


class LinkClient(RpcClient):
    """An `RpcClient` that disconnects on a malformed or unsolicited response. Callers still validate the values."""

    def __init__(self, connection: FrameConnection, hello: Mapping[str, object]) -> None:
        super().__init__(connection, hello, request_bytes_max=PEER_FRAME_BYTES_MAX)
        self._strays_left = 0  # frames that may still arrive for cancelled streams
        #: The sizes of each row stream's chunks, which may still be queued, and their sum. See `_count_rows`.
        self._row_sizes: dict[int, list[int]] = {}
        self._row_bytes = 0

    def call_for(self, outcome: Outcome, verb: str, *arguments: object) -> None:
        if len(self._calls) + len(self.streams) >= OPEN_MAX:
            outcome.set_exception(_too_many())
        else:
            super().call_for(outcome, verb, *arguments)

    def _open[S: Stream](self, stream: S, verb: str, arguments: Sequence[object]) -> S:
        if len(self._calls) + len(self.streams) >= OPEN_MAX:
            stream._end(_too_many())
            return stream
        return super()._open(stream, verb, arguments)

    def notify(self, request_id: int, verb: str, *arguments: object) -> None:
        if verb == "cancel":
            self._strays_left = min(self._strays_left + STRAYS_OF_A_STREAM, OPEN_MAX * QUEUED_CHUNKS_MAX)
        super().notify(request_id, verb, *arguments)

    def decode(self, payload: bytes) -> Any:
        try:
            message = unpack_response(payload)
            self._check(message)
            if message[1] == "rows" and message[0] in self.streams:
                self._count_rows(message[0], max(_CHUNK_BYTES_MIN, len(payload)))
        except ValueError as e:
            self._connection.abort(f"malformed response: {e}")
            raise
        if message[1] == "err":
            return (*message[:3], message[3][:ERROR_CHARS_MAX], *message[4:])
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
            is_valid = len(rest) == 1
            is_expected = True
        elif kind == "err":
            is_valid = types in ([str, str], [str, str, str])
            is_expected = True
        elif kind == "rows":
            is_valid = len(rest) == 5 and types[:2] == [int, int]
            is_expected = stream is not None and not is_bytes
        elif kind == "bytes":
            is_valid = types == [bytes] and len(rest[0]) <= CHUNK_BYTES
            is_expected = is_bytes
        elif kind == "credit":
            is_valid = types == [int] and rest[0] > 0
            is_expected = is_bytes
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
        elif is_bytes and stream is not None and stream.queued >= QUEUED_CHUNKS_MAX:
            raise ValueError("more chunks than flow control allows")

    def _count_rows(self, request_id: int, size_bytes: int) -> None:
        """Count a chunk as queued, and raise ValueError if too much is. Consumed chunks are subtracted lazily."""
        if self._row_bytes > QUEUED_ROW_BYTES_MAX:
            queued = ((at, stream.queued) for at, stream in self.streams.items() if at in self._row_sizes)
            self._row_sizes = {at: self._row_sizes[at][-count:] for at, count in queued if count}
            self._row_bytes = sum(map(sum, self._row_sizes.values()))
            if self._row_bytes > QUEUED_ROW_BYTES_MAX * 3 // 4:
                raise ValueError("more chunks than flow control allows")
        self._row_sizes.setdefault(request_id, []).append(size_bytes)
        self._row_bytes += size_bytes


def _too_many() -> TooLarge:
    return TooLarge(f"more than {OPEN_MAX} open requests and watches on a link to another datacenter")
