"""The optional admin endpoint: a minimal HTTP server on loopback for /stats and /ready.

One thread serves one request at a time, each with a deadline. It only reads counters, so it cannot disturb the loop.
"""

import json
import socket
import threading
import time
from collections.abc import Callable
from typing import Final

from rostra.runtime.network import listeners
from rostra.runtime.network.web_pages import REBOUND, headers_in, is_rebound
from rostra.wire.values.address import split_host_port

_REQUEST_BYTES_MAX: Final = 8192
_REQUEST_TIMEOUT_S: Final = 2.0
_ACCEPT_AGAIN_S: Final = 0.1


def serve_admin(address: str, stats: Callable[[], dict[str, object]]) -> str:
    """Start the server and return its bound address. Raises ValueError or OSError if it cannot listen there."""
    host, port = split_host_port(address)
    if host in ("", "localhost"):
        host = "127.0.0.1"
    if host != "::1" and not host.startswith("127."):
        raise ValueError("only loopback addresses are allowed: the admin endpoint has no authentication")
    listener = listeners.listen(host, int(port))

    def run() -> None:
        while True:
            try:
                sock, _ = listener.accept()
            except OSError:  # most likely no descriptor is free; the client waits in the kernel until one is
                time.sleep(_ACCEPT_AGAIN_S)
                continue
            with sock:
                try:
                    request = _read_request(sock)
                    head, body = _answer(request, sock.getsockname()[1], stats)
                    sock.sendall(head if request.startswith(b"HEAD ") else head + body)
                except OSError, RuntimeError:  # RuntimeError: a dict changed during iteration
                    pass

    threading.Thread(target=run, name="admin", daemon=True).start()
    bound = listener.getsockname()
    return f"{bound[0]}:{bound[1]}"


def _read_request(sock: socket.socket) -> bytes:
    data = b""
    until = time.monotonic() + _REQUEST_TIMEOUT_S
    while b"\r\n\r\n" not in data:
        if (left_s := until - time.monotonic()) <= 0:
            raise TimeoutError
        sock.settimeout(left_s)
        piece = sock.recv(4096)
        if not piece or len(data) > _REQUEST_BYTES_MAX:
            return b""
        data += piece
    return data


def _answer(request: bytes, port: int, stats: Callable[[], dict[str, object]]) -> tuple[bytes, bytes]:
    if is_rebound(headers_in(request), port):
        return _response("403 Forbidden", "text/plain", REBOUND)
    words = request.split(b"\r\n", 1)[0].split(b" ")
    path = words[1].decode("latin-1") if len(words) == 3 and words[0] in (b"GET", b"HEAD") else ""
    if path == "/stats":
        return _response("200 OK", "application/json", json.dumps(stats(), indent=1).encode() + b"\n")
    if path == "/ready":
        is_ready = bool(stats()["proxy_id"])
        return _response("200 OK" if is_ready else "503 Service Unavailable", "text/plain", b"%d\n" % is_ready)
    return _response("404 Not Found", "text/plain", b"there are /stats and /ready\n")


def _response(status: str, kind: str, body: bytes) -> tuple[bytes, bytes]:
    head = f"HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    return head.encode(), body
