"""The exchanges of the differential suite. Each takes a server's address, and returns what both ends saw."""

import gzip
import json
import random
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from selectors import EVENT_READ, DefaultSelector
from typing import Any

from h2.connection import H2Connection

from tests.programs.applications.client import (
    HOST_NAME,
    TIMEOUT_S,
    Seen,
    chunks,
    connect,
    digest,
    post_over_http2,
    read_chunk,
    read_head,
    read_response,
    request,
    send,
)
from tests.programs.applications.servers import PREFIX, PYTHON, SERVED
from tests.support.processes import run
from tests.support.traffic import At

Exchange = Callable[[At], Seen]
MIB = random.Random(0).randbytes(1 << 20)
CHUNKED = "Transfer-Encoding: chunked"
OFFER = ("Connection: Upgrade", "Upgrade: websocket")
MANY_HEADERS = [f"x-{n}: {n}" for n in range(110)]


def http(line: str, *headers: str, size: int = 0, then: bytes = b"", **options: str) -> Exchange:
    """Send a request with a body of `size` bytes, or one that is followed by the bytes `then`."""
    return lambda at: send(request(line, *headers, body=(MIB * -(-size >> 20))[:size], **options) + then, at)


def repeated(count: int, exchange: Exchange) -> Exchange:
    """Repeat an exchange whose outcome depends on a race, or on the choice of an instance."""

    def outcomes(at: At) -> Seen:
        results = [exchange(at) for _ in range(count)]
        names = ("status", "request body", "response body")
        return {name: " ".join(sorted({seen.get(name, "") for seen in results})) for name in names}

    return outcomes


def reply(status: str, *headers: str, body: str = "text", repeat: int = 1, has_length: bool = True) -> dict[str, Any]:
    pairs = [header.split(": ", 1) for header in headers]
    if has_length:
        pairs.append(["Content-Length", str(len(body) * repeat)])
    return {"status": int(status[:3]), "reason": status[4:], "headers": pairs, "body": body, "repeat": repeat}


REPLIES = {
    "/reply/204": reply("204 No Content", body="", has_length=False),
    "/reply/304": reply("304 Not Modified", 'ETag: W/"1"', body="", has_length=False),
    "/reply/304-with-length": reply("304 Not Modified", "Content-Length: 9", body="", has_length=False),
    "/reply/204-with-length": reply("204 No Content", body=""),
    "/reply/redirect": reply("302 Found", f"Location: http://{HOST_NAME}/a/../b?c=%2F#d"),
    "/reply/relative-redirect": reply("307 Temporary Redirect", "Location: ../b"),
    "/reply/401": reply("401 Unauthorized", "WWW-Authenticate: Negotiate", 'WWW-Authenticate: Basic realm="a, b"'),
    "/reply/413": reply("413 Payload Too Large"),
    "/reply/503": reply("503 Service Unavailable", "Retry-After: 1"),
    "/reply/reason": reply("400 Missing customer"),
    "/reply/599": reply("599 Unknown"),
    "/reply/cookies": reply("200 OK", "Set-Cookie: a=1; Expires=Fri, 01 Jan 2100 00:00:00 GMT", "Set-Cookie: b=2"),
    "/reply/repeated-headers": reply("200 OK", "Vary: a", "Vary: b", "Cache-Control: private", "Cache-Control: a"),
    "/reply/odd-headers": reply("200 OK", "x-empty: ", "x_under: 1", "X-mIxEd: 1", "x-name: caf\xe9"),
    "/reply/own-headers": reply("200 OK", "Server: shop/1", "Via: 1.1 shop", "X-Request-Id: 7"),
    "/reply/110-headers": reply("200 OK", *MANY_HEADERS),
    "/reply/70-KB-header": reply("200 OK", "x-debug: " + "a" * 70_000),
    "/reply/gzip": reply("200 OK", "Content-Encoding: gzip", body=gzip.compress(b"text").decode("latin-1")),
    "/reply/chunked": reply("200 OK", repeat=50_000, has_length=False),
    "/reply/5-MB": reply("200 OK", repeat=1_250_000),
}


def expect_continue(at: At, wait_s: float = TIMEOUT_S) -> Seen:
    """Send the body when the server asks for it, or after `wait_s`."""
    with connect(at) as (connection, reader):
        connection.sendall(request("POST /", "Expect: 100-continue", "Content-Length: 4"))
        with DefaultSelector() as selector:
            selector.register(connection, EVENT_READ)
            was_asked = bool(selector.select(wait_s))
        connection.sendall(b"data")
        return read_response(reader) | {"was asked": was_asked}


def first_response(data: bytes, at: At) -> Seen:
    with connect(at) as (connection, reader):
        connection.sendall(data)
        return {"status": read_head(reader)["status"]}


def first_chunk(data: bytes, at: At) -> Seen:
    """Read the start of a response that does not end."""
    with connect(at) as (connection, reader):
        connection.sendall(data)
        return read_head(reader) | {"response body": digest(read_chunk(reader)[:12])}


def pipeline(at: At) -> Seen:
    with connect(at) as (connection, reader):
        connection.sendall(request("GET /1") + request("POST /2", body=b"data") + request("GET /3"))
        return {"targets": [read_response(reader).get("request target") for _ in range(3)]}


def truncated(at: At) -> Seen:
    """A response that the application broke off must not look complete."""
    with suppress(ValueError, ConnectionError):
        return {"is complete": send(request("GET /truncated"), at)["status"] == "200"}
    return {"is complete": False}


def offer_with_body(at: At) -> Seen:
    """Offer a WebSocket to a server that ignores the offer, and reads the body before it responds."""
    with connect(at) as (connection, _), DefaultSelector() as selector:
        connection.sendall(request("POST /", *OFFER, body=b"data"))
        selector.register(connection, EVENT_READ)
        return {"responds": bool(selector.select(5))}


def stream_limit(at: At) -> Seen:
    """Read the limit from the server's HTTP/2 settings."""
    client = H2Connection()
    client.initiate_connection()
    with connect(at) as (connection, reader):
        connection.sendall(client.data_to_send())
        header = reader.read(9)
        client.receive_data(header + reader.read(int.from_bytes(header[:3])))
    return {"concurrent streams": client.remote_settings.max_concurrent_streams}


def output(*argv: str | Path, stdin: bytes = b"") -> str:
    done = run(argv, stdin=stdin, timeout_s=TIMEOUT_S)
    assert done.status == 0, done.err
    return done.out


def psql(*commands: str, stdin: bytes = b"") -> Exchange:
    def exchange(at: At) -> Seen:
        url = f"postgresql://postgres@{at[0]}:{at[1]}"
        argv = [PREFIX / "bin/psql", "-XAt", "-vON_ERROR_STOP=1", url, *(f"-c{command}" for command in commands)]
        return {"output": digest(output(*argv, stdin=stdin).encode())}

    return exchange


def redis_cli(at: At, *words: str, stdin: bytes = b"") -> str:
    return digest(output(PREFIX / "bin/redis-cli", "-e", "-h", at[0], "-p", str(at[1]), *words, stdin=stdin).encode())


def publish(at: At) -> Seen:
    with connect(at) as (connection, reader):
        connection.sendall(b"SUBSCRIBE news\r\n")
        subscribed = [reader.readline() for _ in range(6)]
        redis_cli(at, "PUBLISH", "news", "hello")
        return {"subscribed": subscribed, "message": [reader.readline() for _ in range(7)]}


def until_closed(data: bytes, at: At, *, half_close: bool = False) -> Seen:
    with connect(at) as (connection, reader):
        connection.sendall(data)
        if half_close:
            connection.shutdown(socket.SHUT_WR)
        return {"output": digest(reader.read())}


METHODS = ("GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE", "PROPFIND", "PURGE", "M-SEARCH")
TARGETS = (
    *("/a//b/", "//a", "/a/./b/../c", "/a/%2e%2e/b", "/a%2Fb%2fc", "/a%5Cb", "/a\\b", "/%7Ea%41", "/caf%c3%a9%20%25"),
    *("/a;v=1/b:c@d,e+f", "/a/..;/b", "/{a}|[b]^", "/a#b", '/?a[]={"b"}&a=|&c=/../%2f//+%', "/?"),
)
#: For every web server.
WEB = {
    **{method: http(f"{method} /") for method in METHODS},
    **{f"target {target}": http(f"GET {target}") for target in TARGETS},
    **{target: http(f"GET {target}") for target in REPLIES},
    "HEAD": http("HEAD /reply/5-MB"),
    "HEAD without a length": http("HEAD /reply/chunked"),
    "GET with a body": http("GET /", size=100),
    "DELETE with a body": http("DELETE /", size=100),
    "empty POST": http("POST /", "Content-Length: 0"),
    "absolute URL": http(f"GET http://{HOST_NAME}/a"),
    "4 KB URL": http("GET /?" + "a" * 4000),
    "host with a port": http("GET /", host="Shop.Example.com:8080"),
    "host with a dot": http("GET /", host=f"{HOST_NAME}."),
    "IPv6 host": http("GET /", host="[::1]:80"),
    "HTTP/1.0": http("GET /", version="1.0"),
    "HTTP/1.0 stream": http("GET /reply/chunked", version="1.0"),
    "SOAPAction": http("POST /", 'SOAPAction: "urn:buy"', "Content-Type: text/xml", size=100),
    "repeated headers": http("GET /", "x-tag: a", "x-tag: b", "Accept: a/b", "Accept: c/d"),
    "odd headers": http("GET /", "x-empty:", "Accept-Encoding:", "api_key: 1", "x.dot: a\tb", "x-name: café"),
    "cookies": http("GET /", 'Cookie: a=1;b="2, 3"', "Cookie: c=" + "4" * 7000),
    "credentials": http("GET /", "Authorization: Bearer a.b.c", "Proxy-Authorization: Basic YTpi"),
    "preflight": http("OPTIONS /", "Origin: https://example.com", "Access-Control-Request-Method: PUT"),
    "referer": http("GET /", "Referer: https://example.com/a?b"),
    "referer with a fragment": http("GET /", "Referer: https://example.com/#/a"),
    "referer of an app": http("GET /", "Referer: android-app://com.example.shop/"),
    "referer with an underscore": http("GET /", "Referer: http://my_shop/a"),
    "referer with a user": http("GET /", "Referer: http://me@example.com/a"),
    "referer outside ASCII": http("GET /", "Referer: http://example.com/café"),
    "tracing": http("GET /", "X-Request-Id: 7", f"traceparent: 00-{'1' * 32}-{'2' * 16}-01", "x-b3-sampled: 1"),
    "forwarded": http("GET /", "X-Forwarded-For: 192.0.2.1", "X-Forwarded-Proto: https", "X-Forwarded-Host: a"),
    "Envoy's headers": http("GET /", "x-envoy-original-path: /a", "x-envoy-max-retries: 0"),
    "hop-by-hop": http("GET /", "Connection: close, x-hop", "x-hop: 1", "Keep-Alive: 5", "TE: trailers, gzip"),
    "100 KB POST": http("POST /", size=100_000),
    "1 MiB POST": http("POST /", size=1 << 20),
    "chunked POST": http("POST /", CHUNKED, then=chunks(b"a", MIB[:70_000], b"b", b"")),
    "unread POST": repeated(5, http("POST /reply/413", size=5_000_000)),
    "100-continue": expect_continue,
    "event stream": partial(first_chunk, request("GET /events")),
}
#: Only some servers accept these.
LARGE = {"110 headers": http("GET /", *MANY_HEADERS), "8 KB URL": http("GET /" + "a" * 8000), "pipelining": pipeline}
PYTHON_ONLY = {
    "LIST": http("LIST /"),
    "QUERY": http("QUERY /", "Content-Type: text/plain", size=100),
    "offer of h2c": http("GET /", "Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "HTTP2-Settings: AAMAAABk"),
}
NOT_NGINX = {
    "3 MB POST": http("POST /", size=3_000_000),
    "OPTIONS *": http("OPTIONS *"),
    "target /100%": http("GET /100%"),
    "target /a%00b": http("GET /a%00b"),
    "HTTP/1.0 without a host": http("GET /", version="1.0", host=""),
}
UNWANTED_UPLOAD = request("POST /reply/413", "Expect: 100-continue", "Content-Length: 5000000")
ROWS = b"".join(b"%d\n" % n for n in range(100_000))

EXCHANGES: dict[str, dict[str, Exchange]] = {
    "gunicorn": {
        **WEB,
        **PYTHON_ONLY,
        **NOT_NGINX,
        "half-close": partial(send, request("POST /", body=b"data"), half_close=True),
        "WebSocket offer with a body": offer_with_body,
    },
    "uvicorn": {
        **WEB,
        **LARGE,
        **PYTHON_ONLY,
        **NOT_NGINX,
        "refused 100-continue": partial(first_response, UNWANTED_UPLOAD),
        "lower-case method": http("delete /"),
        "length and chunks": http("POST /", CHUNKED, "Content-Length: 4", then=chunks(b"data", b"")),
        "WebSocket": lambda at: json.loads(output(PYTHON, SERVED / "websocket_client.py", *map(str, at))),
    },
    "node": {
        **WEB,
        **LARGE,
        **NOT_NGINX,
        **{path: http(f"GET {path}") for path in ("/early-hints", "/processing", "/until-close")},
        **{path: http(f"GET {path}") for path in ("/chunked-twice", "/length-twice", "/space-in-name")},
        **{path: http(f"GET {path}") for path in ("/identity", "/gzip-chunked", "/204-with-body", "/location-twice")},
        "gzip, chunked POST": http("POST /", "Transfer-Encoding: gzip, chunked", then=chunks(b"data", b"")),
        "Content-Type twice": http("POST /", *["Content-Type: text/plain"] * 2, size=4),
        "ignored WebSocket offer": http("GET /no-upgrade", *OFFER),
        "truncated response": truncated,
        "state of a connection": repeated(5, http("GET /login")),
        "crash": http("POST /crash"),
        "response trailers": http("GET /trailers", "TE: trailers"),
        "request trailers": http("PUT /", CHUNKED, "Trailer: x-sum", then=chunks(b"a") + b"0\r\nx-sum: 1\r\n\r\n"),
        "full duplex": partial(first_chunk, request("POST /duplex", CHUNKED) + chunks(b"a")),
        "upgrade to SPDY": http("POST /", "Connection: Upgrade", "Upgrade: SPDY/3.1"),
        "CONNECT": partial(first_response, request(f"CONNECT {HOST_NAME}:443", host=f"{HOST_NAME}:443")),
    },
    "nginx": {
        **WEB,
        **LARGE,
        "refused 100-continue": partial(first_response, UNWANTED_UPLOAD),
        "HTTP/2 client": post_over_http2,
        "file": http("GET /static/file"),
        "raw UTF-8": http("HEAD /static/file?café"),
        "HEAD of a file": http("HEAD /static/file"),
        "range": http("GET /static/file", "Range: bytes=1000-1999"),
        "range past the end": http("GET /static/file", "Range: bytes=9999999-"),
        "unmodified file": http("GET /static/file", "If-None-Match: *"),
        "directory redirect": http("GET /static/folder"),
    },
    "nginx-http2": {
        **WEB,
        **LARGE,
        "HTTP/2 client": post_over_http2,
        "100-continue": partial(expect_continue, wait_s=2),
    },
    "default-header-limit": {"64,000-byte header": http("GET /", "Authorization: Negotiate " + "a" * 64_000)},
    "large-headers": {
        "70 KB cookie": http("GET /", "Cookie: a=" + "b" * 70_000),
        "70 KB URL": http("GET /?" + "a" * 70_000),
    },
    "half-stopped": {f"POST of {size}": repeated(6, http("POST /", size=size)) for size in (1 << 20, 100_000, 1000)},
    "grpc": {
        "stream limit": stream_limit,
        "calls": lambda at: json.loads(output(sys.executable, SERVED / "rpc.py", "call", f"{at[0]}:{at[1]}")),
    },
    "postgres": {
        "COPY": psql("CREATE TEMP TABLE t (n int)", "COPY t FROM STDIN", "COPY t TO STDOUT", stdin=ROWS),
        "transaction": psql("BEGIN", "SELECT repeat('a', 3000000)", "ROLLBACK"),
    },
    "redis": {
        "large value": lambda at: {
            "set": redis_cli(at, "-x", "SET", "a", stdin=ROWS),
            "get": redis_cli(at, "GET", "a"),
        },
        "pipelining": partial(until_closed, b"PING\r\n" * 10_000 + b"QUIT\r\n"),
        "pub/sub": publish,
        "half-close": partial(until_closed, b"PING\r\n", half_close=True),
    },
}
