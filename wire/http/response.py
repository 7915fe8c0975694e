"""An incremental, sans-IO parser of HTTP/1 responses, for HTTP checks and for proxies that query their agent.

`feed` takes bytes, and each `step` parses a small piece, so the caller can yield to the event loop even if the peer
sends endless headers, bodies or one-byte chunks. The head and body are limited in size, and only the body's last bytes
are kept. Like Go's client, the parser accepts bare line feeds, a missing reason phrase and any HTTP version, and its
error messages are Go's. If the body is truncated, late or damaged, the response ends with `is_whole` false.
"""

import re
import zlib
from collections.abc import Callable, Collection

#: The size limits of the head (interim responses included), and of the body, both compressed and decompressed.
HEAD_BYTES_MAX = 256 << 10
BODY_BYTES_MAX = 1 << 20
_INTERIM_MAX = 5
#: The body bytes that one step reads, and the most that it decompresses.
_STEP_BYTES = 16 << 10
_VERSION = re.compile(rb"HTTP/(\d{1,7})\.(\d{1,7})")
_BROKEN = "net/http: HTTP/1.x transport connection broken: "


class Malformed(Exception):
    """The other side does not speak HTTP/1."""


class Response:
    """The parser of one HTTP response. The last `keep` bytes of the body are kept in `tail`.

    `has_body` says whether the request allows a response body. With `unpacks`, a gzip body is decompressed. `also`
    names further headers to keep in `fields`.
    """

    def __init__(
        self,
        keep: int,
        *,
        has_body: bool = True,
        unpacks: bool = True,
        body_bytes_max: int = BODY_BYTES_MAX,
        also: Collection[str] = (),
    ) -> None:
        self.status = 0
        self.status_text = ""
        #: The head is complete: the status is known.
        self.decided = False
        #: The parser needs no more bytes.
        self.ended = False
        #: The body is complete, according to the length or encoding in the head.
        self.is_whole = False
        self.fields: dict[str, str] = {}
        self.tail = bytearray()
        self._keep = keep
        self._has_body = has_body
        self._unpacks = unpacks
        self._also = also
        self._data = bytearray()
        self._searched = 0  # `_data` has no line feed before this offset
        self._next: Callable[[Response], bool] = Response._status_line  # a bound method would be a reference cycle
        self._head_left = HEAD_BYTES_MAX
        self._left = 0  # unread bytes of the body or its current chunk
        self._body_left = self._shown_left = body_bytes_max
        self._interim = 0
        self._name = ""
        self._is_1_0 = False
        self._ends_by_close = False
        self._inflate: zlib._Decompress | None = None

    def feed(self, data: bytes) -> None:
        self._data += data

    def step(self) -> bool:
        """Parse one small piece. Return False if more input is needed, or if the response has ended.

        Raises Malformed for an invalid status line or header. An invalid body only ends the response.
        """
        return not self.ended and self._next(self)

    def end_of_stream(self) -> None:
        """Signal the end of the stream, after `step` has consumed all bytes."""
        if not self.decided:
            raise Malformed(_BROKEN + "unexpected EOF" if self.status or self._data else "EOF")
        if not self.ended:
            self.is_whole = self._ends_by_close
            self.ended = True

    @property
    def leaves_open(self) -> bool:
        """Return True if the connection can carry another request."""
        is_last = self._is_1_0 or self._ends_by_close or "close" in self.fields.get("connection", "").lower()
        return self.is_whole and not is_last and not self._data

    # -- the head -------------------------------------------------------------------------------------------------

    def _line(self) -> bytes | None:
        """Return the next line without its line ending, or None while it is incomplete."""
        at = self._data.find(b"\n", self._searched)
        if (len(self._data) if at < 0 else at + 1) > self._head_left:
            raise Malformed(f"net/http: server response headers exceeded {HEAD_BYTES_MAX} bytes; aborted")
        if at < 0:
            self._searched = len(self._data)
            return None
        line = bytes(self._data[:at])
        del self._data[: at + 1]
        self._searched = 0
        self._head_left -= at + 1
        return line.removesuffix(b"\r")

    def _status_line(self) -> bool:
        line = self._line()
        if line is None:
            return False
        shown = line[:100].decode("latin-1")
        proto, space, rest = line.partition(b" ")
        code, _, _ = rest.lstrip(b" ").partition(b" ")
        if not space:
            raise Malformed(f'{_BROKEN}malformed HTTP response "{shown}"')
        if len(code) != 3 or not code.isdigit():
            raise Malformed(f'{_BROKEN}malformed HTTP status code "{code[:100].decode("latin-1")}"')
        version = _VERSION.fullmatch(proto)
        if version is None:
            raise Malformed(f'{_BROKEN}malformed HTTP version "{proto[:100].decode("latin-1")}"')
        self._is_1_0 = int(version[1]) < 1 or (int(version[1]) == 1 and version[2] == b"0")
        self.status = int(code)
        self.status_text = rest.lstrip(b" ").decode("latin-1")  # the code and the reason phrase
        self._name = ""
        self.fields.clear()
        self._next = Response._field
        return True

    def _field(self) -> bool:
        line = self._line()
        if line is None:
            return False
        if not line:
            self._end_head()
        elif line[:1] in (b" ", b"\t"):
            if not self._name:
                raise Malformed(f"{_BROKEN}malformed MIME header initial line: {line[:100].decode('latin-1')}")
            if self._name in self.fields:
                self.fields[self._name] += " " + line.strip().decode("latin-1")
        else:
            name, colon, value = line.partition(b":")
            if not colon:
                raise Malformed(f'{_BROKEN}malformed MIME header: missing colon: "{line[:100].decode("latin-1")}"')
            self._name = name.strip().decode("latin-1").lower()
            if self._name in _READ or self._name in self._also:
                self._take(self._name, value.strip().decode("latin-1"))
        return True

    def _take(self, name: str, value: str) -> None:
        had = self.fields.setdefault(name, value)
        if had != value and name == "content-length":
            raise Malformed(
                f"{_BROKEN}http: message cannot contain multiple Content-Length headers; got"
                f' ["{had[:40]}" "{value[:40]}"]'
            )

    def _end_head(self) -> None:
        if 100 <= self.status < 200 and self.status != 101:
            self._interim += 1
            if self._interim > _INTERIM_MAX:
                raise Malformed("net/http: too many 1xx informational responses")
            self.status = 0
            self._next = Response._status_line
            return
        encoding = self.fields.get("transfer-encoding")
        length = self.fields.get("content-length")
        if self._is_1_0:
            encoding = None
        if encoding is not None and encoding.lower() != "chunked":
            raise Malformed(f'{_BROKEN}unsupported transfer encoding: "{encoding[:100]}"')
        if encoding is None and length is not None and not (length.isascii() and length.isdigit() and len(length) < 19):
            raise Malformed(f'{_BROKEN}bad Content-Length "{length[:100]}"')
        self.decided = True
        if self.fields.get("content-encoding", "").lower() == "gzip" and self._unpacks:
            self._inflate = zlib.decompressobj(16 + zlib.MAX_WBITS)
        if not self._has_body or self.status in (101, 204, 304):
            self._end()
        elif encoding is not None:
            self._next = Response._chunk_size
        elif length is None:
            self._ends_by_close = True
            self._left = self._body_left
            self._next = Response._rest
        else:
            self._left = int(length)
            self._next = Response._rest
            if not self._left:
                self._end()

    def _end(self) -> None:
        self.is_whole = self._body_left >= 0
        self.ended = True

    # -- the body -------------------------------------------------------------------------------------------------

    def _rest(self) -> bool:
        if not self._piece():
            return False
        if not self._left and not self._ends_by_close:
            self._end()
        return True

    def _piece(self) -> bool:
        """Consume the next buffered piece of the body, up to the end of the body or its current chunk.

        Return False if there is nothing to consume.
        """
        piece = bytes(self._data[: min(_STEP_BYTES, self._left)])
        if not piece:
            return False
        del self._data[: len(piece)]
        self._left -= len(piece)
        self._pay(len(piece))
        if self._inflate is None:
            self._show(piece)
        else:
            self._unpack(self._inflate, piece)
        return True

    def _unpack(self, inflate: zlib._Decompress, piece: bytes) -> None:
        try:
            while piece and not self.ended:
                self._show(inflate.decompress(piece, _STEP_BYTES))
                piece = inflate.unconsumed_tail
            self.ended = self.ended or inflate.eof
        except zlib.error:
            self.ended = True

    def _show(self, plain: bytes) -> None:
        self._shown_left -= len(plain)
        self.tail += plain
        del self.tail[: -self._keep]
        self.ended = self.ended or self._shown_left <= 0

    def _pay(self, size: int) -> None:
        self._body_left -= size
        self.ended = self.ended or self._body_left <= 0

    def _chunk_line(self) -> bytes | None:
        """Return the next line of a chunked body, like `_line`. A line that is too long ends the body."""
        at = self._data.find(b"\n", 0, 4096)
        if at < 0:
            self.ended = len(self._data) >= 4096
            return None
        line = bytes(self._data[:at]).removesuffix(b"\r")
        del self._data[: at + 1]
        self._pay(at + 1)
        return line

    def _chunk_size(self) -> bool:
        line = self._chunk_line()
        if line is None:
            return False
        digits = line.partition(b";")[0].strip()
        if not digits or len(digits) > 15 or digits.strip(b"0123456789abcdefABCDEF"):
            self.ended = True
            return True
        self._left = int(digits, 16)
        self._next = Response._chunk if self._left else Response._trailer
        return True

    def _chunk(self) -> bool:
        if self._left:
            return self._piece()
        line = self._chunk_line()
        if line is None:
            return False
        self.ended = self.ended or bool(line)
        self._next = Response._chunk_size
        return True

    def _trailer(self) -> bool:
        line = self._chunk_line()
        if line == b"":
            self._end()
        return line is not None


#: The headers that are always kept.
_READ = frozenset(("connection", "content-length", "transfer-encoding", "content-encoding", "location"))
