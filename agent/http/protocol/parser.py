"""Parses the HTTP/1 requests of one connection with llhttp (the package httptools), one request at a time.

llhttp validates the syntax and the framing. This module adds size limits and the checks that llhttp leaves to its
caller. It feeds llhttp in pieces that end wherever a head or a body may end, so llhttp never reads into the next
request, and the caller always knows whether the next byte begins one.
"""

import re
from dataclasses import dataclass

from httptools import HttpParserError, HttpParserInvalidMethodError, HttpParserUpgrade, HttpRequestParser
from multidict import CIMultiDict

#: Bytes parsed at a time: one-byte chunks and short header lines are expensive to parse.
PIECE_BYTES = 2048
#: The same for a body of known length, which is cheap to parse.
BODY_PIECE_BYTES = 64 << 10
LINE_BYTES_MAX = 64 << 10
#: The limit of a request's head. It also applies to the trailers, and to the extensions of each chunk.
HEAD_BYTES_MAX = 256 << 10
HEADERS_MAX = 2000

_NOT_ASCII = re.compile(rb"[\x80-\xff]")
_EMPTY_LINES = re.compile(rb"(?:\r?\n)+")
_METHOD_AND_PATH = re.compile(rb"[\w-]+ /")


class MalformedRequest(Exception):
    """The input is not a valid HTTP request, or is too large. Nothing more can be read from the connection."""

    def __init__(self, reason: str, status: int = 400) -> None:
        super().__init__(reason)
        self.reason = reason
        self.status = status


@dataclass(slots=True, eq=False, repr=False)
class RequestHead:
    """The request line and headers. If a header is repeated, `headers.get` returns its first value, as Go does.

    `body_bytes` is None for a chunked body. `raw` is the head as it was received, or empty if it came in pieces or
    must not take the fast path.
    """

    method: str
    target: str
    headers: CIMultiDict[str]
    is_http_11: bool
    keep_alive: bool
    body_bytes: int | None = 0
    raw: bytes = b""
    #: The client may withhold the body until it gets `100 Continue`, which has not been sent.
    awaits_continue: bool = False


class RequestParser:
    """Call `feed_head` until it returns a head, and then `feed_body` while `in_body` is true.

    Both methods parse one piece of `data` from the offset `at`, return the offset of its end, and raise
    MalformedRequest. The `on_*` methods are the callbacks of httptools.
    """

    def __init__(self) -> None:
        self._llhttp = HttpRequestParser(self)
        #: The bytes parsed of an incomplete head or, in a chunked body, since the last data.
        self.framing_bytes = 0
        self.in_body = False
        self.in_message = False  # empty lines before a request do not begin it
        self._has_request_line = False
        self._target = b""
        self._headers: CIMultiDict[str] = CIMultiDict()
        self._head: RequestHead | None = None
        self._body_left = 0  # of a body of known length
        self._body: list[bytes] = []
        self._is_too_long = False

    @property
    def is_chunked(self) -> bool:
        return self.in_body and not self._body_left

    def close(self) -> None:
        """Break the reference cycle with httptools. The parser cannot be used afterwards."""
        del self._llhttp

    def feed_head(self, data: bytes, at: int) -> tuple[RequestHead | None, int]:
        """Also return the head, if this piece completes it."""
        end = _next_possible_end(data, at)
        if self.framing_bytes and not self.in_message and (lines := _EMPTY_LINES.match(data, at, at + PIECE_BYTES)):
            end = lines.end()  # no head can end among them, and a piece for each would make a flood expensive
        piece = raw = data[at:end]
        if not self._has_request_line and not piece.isascii():
            piece = _escape_request_line(piece)
        self._feed(piece)
        head, self._head = self._head, None
        if self.framing_bytes:
            raw = b""
            self._check_size(len(piece), self._headers if head is None else head.headers)
        if head is None:
            self.framing_bytes += len(piece)
            self._has_request_line = self.in_message and (self._has_request_line or b"\n" in piece)
            return None, end
        self.framing_bytes = 0
        self._has_request_line = False
        head.body_bytes = _body_length(head)
        head.raw = raw
        self._body_left = head.body_bytes or 0
        if head.body_bytes != 0:
            head.awaits_continue = head.is_http_11 and head.headers.get("Expect", "").lower() == "100-continue"
            if not self.in_body:
                self._restart_at_body(head.body_bytes)
        return head, end

    def _restart_at_body(self, length: int | None) -> None:
        """Make a new parser expect a body, which httptools has skipped because the request asks for an upgrade."""
        framing = b"Transfer-Encoding: chunked" if length is None else b"Content-Length: %d" % length
        self._llhttp = HttpRequestParser(self)
        self._feed(b"PUT / HTTP/1.1\r\n%b\r\n\r\n" % framing)
        self._head = None

    def feed_body(self, data: bytes, at: int) -> tuple[bytes, int]:
        """Also return the part of the body that this piece contains, which may be empty."""
        if self._body_left:
            end = min(len(data), at + min(self._body_left, BODY_PIECE_BYTES))
            self._body_left -= end - at
        elif at >= 2:  # the previous bytes show whether an empty line has begun
            end = _end_of_empty_line(data, at - 2)
        else:
            end = _next_possible_end(data, at)
        try:
            self._feed(data[at:end])
        except MalformedRequest:
            raise MalformedRequest("the body is malformed") from None
        body = b"".join(self._body)
        self._body.clear()
        self.framing_bytes = 0 if body or not self.in_body else self.framing_bytes + end - at
        if self.framing_bytes > HEAD_BYTES_MAX:
            raise MalformedRequest("the chunk extensions or trailers are too large")
        return body, end

    def _feed(self, piece: bytes) -> None:
        try:
            self._llhttp.feed_data(piece)
        except HttpParserUpgrade:
            pass  # no other protocol is offered, so the connection stays HTTP/1
        except HttpParserError as error:
            if isinstance(error, HttpParserInvalidMethodError) and _METHOD_AND_PATH.match(piece):
                raise MalformedRequest("the request's method is unknown", 501) from None
            raise MalformedRequest(str(error)) from None

    def _check_size(self, piece_bytes: int, headers: CIMultiDict[str]) -> None:
        if self._is_too_long or len(self._target) > LINE_BYTES_MAX:
            raise MalformedRequest(f"a line of the request's head is too large (limit {LINE_BYTES_MAX} bytes)", 431)
        if self.framing_bytes + piece_bytes > HEAD_BYTES_MAX:
            raise MalformedRequest(f"the request's head is too large (limit {HEAD_BYTES_MAX} bytes)", 431)
        if len(headers) > HEADERS_MAX:
            raise MalformedRequest(f"the request has too many headers (limit {HEADERS_MAX})")

    def on_message_begin(self) -> None:
        self.in_message = True

    def on_url(self, part: bytes) -> None:
        self._target += part

    def on_header(self, name: bytes, value: bytes) -> None:
        if not self.in_body:  # trailers are ignored
            self._headers.add(name.decode(), value.rstrip(b" \t").decode("utf-8", "replace"))
            if len(name) + len(value) > LINE_BYTES_MAX:
                self._is_too_long = True

    def on_headers_complete(self) -> None:
        llhttp = self._llhttp
        method = llhttp.get_method().decode()
        is_http_11 = llhttp.get_http_version() == "1.1"
        self._is_too_long |= len(self._target) > LINE_BYTES_MAX
        self._head = RequestHead(method, self._target.decode(), self._headers, is_http_11, llhttp.should_keep_alive())
        self._target = b""
        self._headers = CIMultiDict()
        self.in_body = True

    def on_body(self, part: bytes) -> None:
        self._body.append(part)

    def on_message_complete(self) -> None:
        self.in_message = self.in_body = False


def _next_possible_end(data: bytes, at: int) -> int:
    """Return the end of the next piece: the first offset at which a head or a chunked body may end.

    Both end with an empty line, whose beginning may have been in the previous piece.
    """
    if data.startswith((b"\n", b"\r\n"), at):
        return data.index(b"\n", at) + 1
    return _end_of_empty_line(data, at)


def _end_of_empty_line(data: bytes, at: int) -> int:
    """Return the end of the first empty line after `at`, or of the longest piece if that has none."""
    found = data.find(b"\n\r\n", at, at + PIECE_BYTES)
    return found + 3 if found >= 0 else min(len(data), at + PIECE_BYTES)


def _escape_request_line(piece: bytes) -> bytes:
    """Percent-encode non-ASCII bytes in the request line. Clients send raw UTF-8, which Go's server accepts."""
    line, newline, rest = piece.partition(b"\n")
    return _NOT_ASCII.sub(lambda found: b"%%%02X" % found[0][0], line) + newline + rest


def _body_length(head: RequestHead) -> int | None:
    """Return the length of the body, or None if it is chunked.

    Raises MalformedRequest for a head that a proxy in front of the agent could understand differently.
    """
    headers = head.headers
    hosts = len(headers.getall("Host", ()))
    if hosts > 1 or (head.is_http_11 and not hosts):
        raise MalformedRequest("the request needs exactly one Host header")
    if "Transfer-Encoding" in headers:
        if [value.lower() for value in headers.getall("Transfer-Encoding")] != ["chunked"]:
            raise MalformedRequest("the only supported Transfer-Encoding is chunked")
        return None
    return int(headers["Content-Length"].lstrip("0") or 0) if "Content-Length" in headers else 0
