"""Find HTTP/2 frame boundaries (RFC 9113 §4.1), so that a reader can feed the h2 library one frame at a time.

h2 processes all the input that it is given in one call, and a megabyte of headers would block the event loop for a
second. Health checks and xDS therefore split their input here first. Only frame headers are read; h2 detects all other
errors.
"""

_HEAD_BYTES = 9
_DATA = 0
_HEADERS = 1
_SETTINGS = 4
_PUSH_PROMISE = 5
_CONTINUATION = 9


class Frames:
    """The frame splitter of one connection.

    `block_bytes_max` limits the size of a header block or SETTINGS frame, because h2 needs up to 1 µs per byte of them.
    """

    def __init__(self, block_bytes_max: int, preface_bytes: int = 0) -> None:
        self._block_bytes_max = block_bytes_max
        self._block_bytes = 0
        self._head = b""
        self._left = preface_bytes
        self.data_frames = 0

    def cut(self, data: memoryview) -> tuple[bytes, memoryview]:
        """Split `data` at the end of the current frame. Return the bytes up to there, and the rest.

        If the frame does not end within `data`, the rest is empty. Raises ValueError if a header block or SETTINGS
        frame is too large.
        """
        end = 0
        if not self._left:
            end = _HEAD_BYTES - len(self._head)
            self._head += data[:end]
            if len(self._head) == _HEAD_BYTES:
                self._begin(int.from_bytes(self._head[:3], "big"), self._head[3])
        piece = bytes(data[: end + self._left])
        self._left -= max(0, len(piece) - end)
        return piece, data[len(piece) :]

    def _begin(self, size_bytes: int, kind: int) -> None:
        self._head = b""
        self._left = size_bytes
        self.data_frames += kind == _DATA
        if kind in (_HEADERS, _SETTINGS, _PUSH_PROMISE, _CONTINUATION):
            self._block_bytes = size_bytes + (self._block_bytes if kind == _CONTINUATION else 0)
            if self._block_bytes > self._block_bytes_max:
                raise ValueError(f"it sends headers or settings of more than {self._block_bytes_max} bytes")
