"""The differences that the mesh may cause. Each name is a row of `docs/reference/applications.md`."""

import re
from collections.abc import Iterator
from typing import NamedTuple

from tests.programs.applications.client import Seen


class Change(NamedTuple):
    """A field whose value through the mesh is not the direct one. In a rule, each member is a regular expression."""

    field: str
    direct: str = ".*"
    mesh: str = ".*"
    exchange: str = ".*"
    server: str = ".*"
    path: str = "(?!builtin).*"


def status(mesh: str, exchange: str, **where: str) -> Change:
    return Change("status", mesh=mesh, exchange=exchange, **where)


ABSENT = "None"
EDGE = "api|ingress"

DIFFERENCES = {
    "No response": [Change("status", "closed", "503", "crash")],
    "Early close": [status("closed", "half-close")],
    "Early response": [
        status("(413|503|closed| )+", "unread POST", server="gunicorn", path=".*"),
        status("413.*", "unread POST", path=".*"),
    ],
    "Malformed response": [status("502", "/chunked-twice|/length-twice|/space-in-name")],
    "204 with a body": [status("502", "/204-with-body")],
    "Other transfer codings": [status("502", "/identity|/gzip-chunked"), status("501", "gzip, chunked POST")],
    "Ambiguous request": [status("400", "length and chunks|target /a#b|target /a%00b|lower-case method")],
    "Unencoded URL": [status("400", "raw UTF-8")],
    "Large headers": [status("431", "64,000-byte header")],
    "Request without a path": [status("404", r"OPTIONS \*|CONNECT")],
    "Other upgrades": [
        status("200", "upgrade to SPDY"),
        Change("request header (upgrade|http2-settings)", mesh=ABSENT, exchange="offer of h2c"),
    ],
    "Ignored WebSocket offer": [
        Change(
            "response (body|(header|spelling) (content-length|x-rostra-reason))", exchange="ignored WebSocket offer"
        ),
        Change("response spelling .*", mesh="[^A-Z]+", exchange="ignored WebSocket offer"),
    ],
    "WebSocket offer with a body": [Change("responds", exchange="WebSocket offer with a body")],
    "No 100 Continue": [
        Change("was asked|interim responses", exchange="100-continue", server="nginx-http2", path=".*")
    ],
    "Shared connections": [Change("response body", mesh="alice.*", exchange="state of a connection")],
    "Concurrent streams": [
        Change("concurrent streams", mesh="100", path=EDGE),
        Change("concurrent streams", mesh="10000"),
    ],
    "Request line": [
        Change("request version", "1.0", "1.1"),
        Change("request header host", ABSENT, "none"),
        Change("request target", mesh="/a", exchange="absolute URL"),
    ],
    "Trailing dot": [Change("request header host", r".*\.", "shop.example.com", path=EDGE)],
    "Forwarding headers": [
        Change("request header x-forwarded-(proto|port|client-cert)", ABSENT),
        Change("request (header|spelling) x-forwarded-(for|proto|host)", path=EDGE),
    ],
    "Request ID": [Change("request header x-request-id", ABSENT), Change("request header x-request-id", path=EDGE)],
    "Envoy's headers": [
        Change("request header x-envoy-.*", mesh=ABSENT),
        Change("request header x-envoy-external-address", ABSENT, path=EDGE),
        Change("response header x-envoy-upstream-service-time", ABSENT),
    ],
    "Invalid referer": [Change("request header referer", ".*[#_@\x80-\xff].*", ABSENT)],
    "Repeated headers": [Change(r"\w+ header (accept|vary|cache-control|server)", "[^,]+\n[^,]+", "[^,]+,[^,]+")],
    "Repeated single-value headers": [Change(r"\w+ header (content-type|location)", "[^,]+\n[^,]+", "[^,]+,[^,]+")],
    "Hop-by-hop headers": [Change(r"\w+ (header|spelling) (connection|keep-alive|te|x-hop)")],
    "Framing": [
        Change("request header content-length", ABSENT, "0"),
        Change("response header content-length", "0", ABSENT, "/reply/204-with-length"),
        Change("response header transfer-encoding", ABSENT, "chunked", "/until-close|HEAD without a length"),
    ],
    "Server, date and reason": [
        Change("response header (server|date)", ABSENT),
        Change("response header server", mesh="envoy", path=EDGE),
        Change("response spelling server", mesh="server"),
        Change("reason", ""),
    ],
    "Conversion to HTTP/2": [
        Change(r"\w+ spelling .*", mesh="[^A-Z]+", server="nginx-http2"),
        Change("reason|request header cookie", server="nginx-http2"),
    ],
    "Interim responses": [Change("interim responses", exchange="/processing")],
}


def changes(direct: Seen, mesh: Seen, *where: str) -> Iterator[Change]:
    """Compare two outcomes of an exchange. If their statuses differ, that is the only change."""
    for field in ["status"] if direct.get("status") != mesh.get("status") else direct | mesh:
        values = [direct.get(field), mesh.get(field)]
        if values[0] != values[1] and not ("spelling" in field and None in values):
            texts = ["\n".join(map(str, value)) if isinstance(value, list) else str(value) for value in values]
            yield Change(field, *texts, *where)


def name_of(change: Change) -> str | None:
    """Return the difference that explains a change."""
    for name, rules in DIFFERENCES.items():
        for rule in rules:
            if all(re.fullmatch(pattern, text, re.DOTALL) for pattern, text in zip(rule, change)):
                return name
    return None
