"""An HTTP client that sends exact bytes, and keeps what libraries hide: interim responses, trailers and spelling."""

import hashlib
import json
import socket
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, BinaryIO

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, ResponseReceived, StreamEnded

from tests.support.traffic import At

HOST_NAME = "shop.example.com"
TIMEOUT_S = 60
#: What both ends saw of an exchange, by the name of each field.
Seen = dict[str, Any]


def request(line: str, *headers: str, body: bytes = b"", host: str = HOST_NAME, version: str = "1.1") -> bytes:
    lines = [f"{line} HTTP/{version}", *([f"Host: {host}"] if host else []), *headers]
    if body:
        lines.append(f"Content-Length: {len(body)}")
    return "\r\n".join([*lines, "", ""]).encode() + body


def chunks(*parts: bytes) -> bytes:
    return b"".join(b"%x\r\n%s\r\n" % (len(part), part) for part in parts)


def digest(data: bytes) -> str:
    return data.decode("latin-1") if len(data) < 200 else f"{len(data)} bytes {hashlib.sha256(data).hexdigest()}"


@contextmanager
def connect(at: At) -> Iterator[tuple[socket.socket, BinaryIO]]:
    with socket.create_connection(at, TIMEOUT_S) as connection, connection.makefile("rb") as reader:
        yield connection, reader


def send(data: bytes, at: At, *, half_close: bool = False) -> Seen:
    """Send one request on a new connection."""
    with connect(at) as (connection, reader):
        with suppress(ConnectionError):  # a server may respond and close before it has read everything
            connection.sendall(data)
        if half_close:
            connection.shutdown(socket.SHUT_WR)
        return read_response(reader, has_body=not data.startswith(b"HEAD "))


def post_over_http2(at: At) -> Seen:
    """Send what only an HTTP/2 client can: a body without a length, and one field for each cookie."""
    client = H2Connection(H2Configuration(header_encoding="latin-1"))
    client.initiate_connection()
    target = {":method": "POST", ":scheme": "http", ":authority": HOST_NAME, ":path": "/"}
    client.send_headers(1, [*target.items(), ("cookie", "a=1"), ("cookie", "b=2")])
    client.send_data(1, b"data", end_stream=True)
    events = []
    with connect(at) as (connection, _):
        while StreamEnded not in map(type, events):
            connection.sendall(client.data_to_send())
            data = connection.recv(65536)
            assert data, events
            events += client.receive_data(data)
    (_, status), *headers = next(event.headers for event in events if isinstance(event, ResponseReceived))
    body = b"".join(event.data for event in events if isinstance(event, DataReceived))
    return _with_body({"status": status} | _header_fields("response", headers), body)


def read_response(reader: BinaryIO, *, has_body: bool = True) -> Seen:
    interim = []
    while (seen := read_head(reader))["status"] in ("100", "102", "103"):
        interim.append([seen["status"], seen.get("response header link")])
    seen["interim responses"] = interim
    if not has_body or seen["status"] in ("closed", "101", "204", "304"):
        return seen
    if "chunked" in str(seen.get("response header transfer-encoding")):
        body = b"".join(iter(lambda: read_chunk(reader), b""))
        seen["response trailers"] = _read_headers(reader) or None
    else:
        body = reader.read(int(seen.get("response header content-length", [-1])[0]))
    return _with_body(seen, body)


def _with_body(seen: Seen, body: bytes) -> Seen:
    """Add a response's body. If it describes the request, add what the application saw instead."""
    if seen.get("response header content-type") != ["application/x-request"]:
        return seen | {"response body": digest(body)}
    seen.pop("response header content-length", None)  # the length of the description
    described = json.loads(body)
    seen |= _header_fields("request", described.pop("headers"))
    return seen | {f"request {name}": value for name, value in described.items()}


def read_head(reader: BinaryIO) -> Seen:
    with suppress(ConnectionError):
        if line := reader.readline().decode("latin-1"):
            seen = {"status": line[9:12], "reason": line[13:].strip()}
            return seen | _header_fields("response", _read_headers(reader))
    return {"status": "closed"}


def read_chunk(reader: BinaryIO) -> bytes:
    size = int(reader.readline(), 16)
    return reader.read(size + 2)[:-2] if size else b""


def _read_headers(reader: BinaryIO) -> list[list[str]]:
    lines = iter(lambda: reader.readline().rstrip(b"\r\n"), b"")
    return [[part.strip().decode("latin-1") for part in line.split(b":", 1)] for line in lines]


def _header_fields(message: str, headers: Iterable[list[str]]) -> Seen:
    seen: Seen = {}
    for name, value in headers:
        seen.setdefault(f"{message} header {name.lower()}", []).append("now" if name.lower() == "date" else value)
        seen[f"{message} spelling {name.lower()}"] = name
    return seen
