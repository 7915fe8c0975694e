"""Routes, requests, responses and the router: the types with which the modules of `agent/api/` are written.

A module has `ROUTES = (Route("GET", "/v1/kv/{key}", read, at_servers), …)`, and `async def read(request, agent)`
returns a Response.

A placeholder inside a path matches one segment. A final placeholder matches the rest, including slashes, and may be
empty (see `request.require`). This module depends on neither the connections nor the servers.
"""

import re
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal
from urllib.parse import unquote, unquote_plus

from msgspec import Struct
from msgspec.structs import replace

from rostra.acl.authorizer import EVERYTHING, Authorizer
from rostra.agent.http.large_json import is_large
from rostra.runtime import fast_json
from rostra.runtime.parsing.flags import BOOLEANS
from rostra.wire.caller import TRACE_CHARS_MAX, Caller
from rostra.wire.errors import BadRequest
from rostra.wire.values.address import unmapped

if TYPE_CHECKING:
    from rostra.agent.cluster.interface import Barrier
    from rostra.agent.context import Agent
    from rostra.agent.http.reading.reads import Reads

JSON_TYPE = "application/json"
_NOTHING = nullcontext(False)
TEXT_TYPE = "text/plain; charset=utf-8"

#: Maximum nesting of a JSON body: processing uses stack for each level.
JSON_DEPTH_MAX = 100
#: Limits on a body's structure: 170,000 empty objects fit in 512 KiB and would block the loop for 0.3 s.
JSON_CONTAINERS_MAX = 5_000
JSON_ITEMS_MAX = 20_000
#: The structure of a body up to this size is not counted.
_COUNTED_BYTES = 8 << 10
#: Parameters of one request: a target of 64 KiB could name 30,000.
PARAMETERS_MAX = 1_000
_WRONG_ESCAPE = re.compile(r"%(?![0-9A-Fa-f]{2}).{0,2}", re.DOTALL)

#: The default limit on a request body. A route can set its own.
BODY_BYTES_MAX = 512 * 1024

Handler = Callable[["Request", "Agent"], Awaitable["Response"]]


class Route(Struct, frozen=True):
    """One HTTP endpoint. `path` has literal segments and `{placeholders}`.

    - `may(can, request, agent)`: the ACL check; see permissions.py.
    - `body_bytes_max`: larger bodies get 413 before the handler runs.
    - `query`: the parameters that the handler reads (see parameters.py); None accepts all.
    - `datacenter`: if true, `?dc=` chooses the datacenter of the handler's `agent`; if false, `?dc=` is ignored.
    - `forwards`: if false, `?dc=` with another datacenter is refused.
    - `all_datacenters`: the handler supports `?dc=*`, for which it gets the local agent.
    - `streams`: "body" if the handler streams the request body; "answer" if it streams the response.
    - `if_refused`: a handler that may replace a 403. Anyone can get its response, so it must contain no cluster data.
    - `shares_responses`: the token affects a response only through the servers' check of its one query. The fast path
      may then send it to other tokens that pass the same check.
    - `trusts_owner`: `may` is skipped on the socket in the data directory, which only root and the agent's user can
      open. The route then works while no server can resolve a token.
    - `root`: `may` is skipped for root on that socket: "always", or only with the parameter "local". With "only",
      everybody else is refused.
    - `peer_is_source`: if true, `?peer=` selects the rows that were imported from that peer.
    - `only_reads`: like a GET, the handler changes nothing, so that one barrier serves all its reads.
    - `repeatable`: the response depends on nothing but the request, the configuration and `request.reads`. The fast
      path may then repeat it while all those results are current, however the handler has built it. `may` must be
      `at_servers`.
    """

    method: str
    path: str
    handler: Handler
    may: Callable[[Authorizer, Request, Agent], bool]
    body_bytes_max: int = BODY_BYTES_MAX
    query: frozenset[str] | None = None
    datacenter: bool = True
    streams: Literal["", "body", "answer"] = ""
    if_refused: Callable[[Request, Agent], Awaitable[Response | None]] | None = None
    forwards: bool = True
    all_datacenters: bool = False
    shares_responses: bool = False
    trusts_owner: bool = False
    root: Literal["", "always", "local", "only"] = ""
    peer_is_source: bool = True
    only_reads: bool = False
    repeatable: bool = False

    def accepts(self, parameter: str) -> bool:
        return self.query is None or parameter in self.query


def not_forwarded(*routes: Route) -> tuple[Route, ...]:
    """Return the routes, changed so that they refuse `?dc=` with another datacenter."""
    return tuple(replace(route, forwards=False) for route in routes)


@dataclass(slots=True, eq=False)
class Response:
    """An HTTP response. Its content is either `body`, sent unchanged, or the stream of chunks `pieces`.

    An error that `pieces` raises before its first chunk (which may be empty) produces a normal error response.
    The HTTP server, never a handler, sets `fast_path` if repeats of the request may take the fast path.
    """

    status: int = 200
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)
    fast_path: Any = None
    is_shareable: bool = False  # see `Route.shares_responses`
    pieces: AsyncGenerator[bytes] | None = None
    found_nothing: bool = False  # what was to be deleted did not exist, see consul_api.py
    unencoded: object = None  # a large JSON value, which the driver encodes into `body` after the handler returns
    while_sent: AbstractContextManager[bool] = _NOTHING  # see `ReadQueue.sending`


def json_response(obj: Any, *, status: int = 200, headers: Mapping[str, str] | None = None) -> Response:
    """Respond with a JSON value. Pass a long array as a generator, so that its items are also built in slices."""
    headers = {"Content-Type": JSON_TYPE, **(headers or {})}
    if is_large(obj):
        return Response(status, b"", headers, unencoded=obj)
    return Response(status, dump_json(obj), headers)


def text_response(text: str, *, status: int = 200, headers: Mapping[str, str] | None = None) -> Response:
    return Response(status, text.encode(), {"Content-Type": TEXT_TYPE, **(headers or {})})


def dump_json(obj: Any) -> bytes:
    """Encode JSON for the API. Tuples become arrays. The caller must base64-encode bytes and use string keys."""
    return fast_json.dumps(obj)


def load_json(body: bytes) -> Any:
    """Decode a JSON body within the size and depth limits. Raises BadRequest with the position of a syntax error."""
    if len(body) > _COUNTED_BYTES and _is_too_much(body):
        raise BadRequest(
            f"Request decode failed: more than {JSON_CONTAINERS_MAX} arrays and objects,"
            f" or {JSON_ITEMS_MAX} items in them"
        )
    try:
        value = fast_json.loads(body)
    except fast_json.JSONDecodeError as e:
        raise BadRequest(f"Request decode failed: {e.msg} at line {e.lineno} column {e.colno}") from None
    if body.count(b"{") + body.count(b"[") > JSON_DEPTH_MAX and _is_too_deep(value):
        raise BadRequest(f"Request decode failed: nested deeper than {JSON_DEPTH_MAX}")
    return value


def _is_too_much(body: bytes) -> bool:
    if not _seems_too_much(body):
        return False
    # An item has at most two strings. With fewer strings than that, strip their contents and count again.
    quotes = body.count(b'"') - body.count(b'\\"')
    return quotes > 4 * JSON_ITEMS_MAX or _seems_too_much(_outside_texts(body))


def _outside_texts(body: bytes) -> bytes:
    """Return the JSON `body` with its string literals removed.

    This uses `split`, which takes at most 3 ms, compared with 28 ms for a regular expression.
    """
    unescaped = body.replace(b"\\\\", b"").replace(b'\\"', b"")
    return b"".join(unescaped.split(b'"')[::2])


def _seems_too_much(body: bytes) -> bool:
    return body.count(b"{") + body.count(b"[") > JSON_CONTAINERS_MAX or body.count(b",") > JSON_ITEMS_MAX


def _is_too_deep(value: object) -> bool:
    level = [value]
    for _ in range(JSON_DEPTH_MAX + 1):
        holders = [v for v in level if type(v) is dict or type(v) is list]
        if not holders:
            return False
        level = [v for holder in holders for v in (holder.values() if type(holder) is dict else holder)]
    return True


def check_escapes(text: str) -> None:
    """Raise BadRequest if a `%` in a path or query does not begin a valid escape."""
    if wrong := _WRONG_ESCAPE.search(text):
        shown = wrong[0] if wrong[0].isprintable() else ascii(wrong[0])[1:-1]
        raise BadRequest(f'invalid URL escape "{shown}": a % itself is written %25')


class Query:
    """The parameters after the `?`, decoded; a name without `=` has the value "". Raises BadRequest."""

    __slots__ = ("_pairs",)

    def __init__(self, text: str) -> None:
        pairs: dict[str, list[str]] = {}
        if text.count("&") >= PARAMETERS_MAX:
            raise BadRequest(f"more than {PARAMETERS_MAX} parameters")
        for part in text.split("&") if text else ():
            if not part:
                continue
            name, _, value = part.partition("=")
            if "%" in part or "+" in part:
                check_escapes(part)
                try:
                    name = unquote_plus(name, errors="strict")
                    value = unquote_plus(value, errors="strict")
                except UnicodeDecodeError:
                    raise BadRequest("the query is not UTF-8") from None
            if name in pairs:
                pairs[name].append(value)
            else:
                pairs[name] = [value]
        self._pairs = pairs

    def has(self, name: str) -> bool:
        return name in self._pairs

    def get(self, name: str, default: str = "") -> str:
        values = self._pairs.get(name)
        return values[0] if values else default

    def all(self, name: str) -> list[str]:
        return self._pairs.get(name, [])

    def flag(self, name: str) -> bool:
        """Return a boolean parameter. A bare `?name` is true. Raises BadRequest if the value is not a boolean."""
        values = self._pairs.get(name)
        if not values:
            return False
        if values[0] and values[0] not in BOOLEANS:
            raise BadRequest(f"Invalid value for ?{name}")
        return BOOLEANS.get(values[0], True)

    def names(self) -> Iterable[str]:
        return self._pairs.keys()

    def drop(self, name: str) -> None:
        """Remove a parameter, if the request has it."""
        self._pairs.pop(name, None)

    def __bool__(self) -> bool:
        return bool(self._pairs)


_EMPTY_QUERY = Query("")


def remote_address(remote: str) -> str:
    """Return a client's IP address, or "" if it is a loopback address."""
    address = unmapped(remote)
    return "" if address.startswith("127.") or address == "::1" else address


def _bearer_token(headers: Mapping[str, str]) -> str:
    scheme, _, token = headers.get("Authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


@dataclass(slots=True, eq=False, repr=False)
class Request:
    """One HTTP request, fully read unless its body is streamed as `pieces`.

    `target` is the path and query of the request line. `remote` is the client's address, or "" for a Unix socket.
    """

    method: str
    target: str
    headers: Mapping[str, str]
    body: bytes = b""
    params: dict[str, str] = field(default_factory=dict)
    pieces: AsyncIterator[bytes] | None = None
    remote: str = ""
    ignored: list[str] = field(default_factory=list)  # ignored parameters and fields, for the warning header
    can: Authorizer = EVERYTHING
    barrier: Barrier | None = None  # that of the permission check
    query: Query = _EMPTY_QUERY
    default_token: str = ""  # the agent's default token, for requests without one
    revoked: str = ""  # what this write may have taken away, see revocations.py
    large_reads: Any = None  # the `LargeReads` in which it waits if its result is large
    connection: Any = None  # the `Connection` on which it arrived
    last_query: Any = None  # the query that the handler began last
    is_stored: bool = False  # the stored state has an answer
    waited_s: float = 0.0  # the part of a blocking query's time that was spent at another source
    reads: Reads = field(init=False)  # set while the handler runs
    own_token: str = field(init=False)  # `?token=`, else `X-Consul-Token`, else `Authorization: Bearer`
    token: str = field(init=False)  # the effective token: the caller's own, or else the agent's default
    may_block: bool = False  # it has a parameter of blocking queries
    blocks: bool = False  # it waits for a change
    _caller: Caller | None = None

    def __post_init__(self) -> None:
        _, _, query = self.target.partition("?")
        token = ""
        if query:
            self.query = Query(query)
            token = self.query.get("token")
        self.own_token = token or self.headers.get("X-Consul-Token") or _bearer_token(self.headers)
        self.token = self.own_token or self.default_token

    @property
    def caller(self) -> Caller:
        """The token, trace context and address to send to the servers."""
        if self._caller is None:
            trace = self.headers.get("traceparent", "")[:TRACE_CHARS_MAX]
            self._caller = Caller(self.token, trace, remote_address(self.remote))
        return self._caller

    @property
    def is_offline(self) -> bool:
        """True if the running handler's source is the stored state."""
        return self.reads.source.is_stored

    def require(self, name: str, missing: str) -> str:
        """Return the path placeholder `name`. If it is empty, raise BadRequest with the text `missing`."""
        value = self.params.get(name, "")
        if not value:
            raise BadRequest(missing)
        return value

    def json_object(self) -> dict[str, object]:
        """Return the body as a JSON object. Raises BadRequest if it is not one.

        For an empty body, the error message ends in `EOF`, like that of Go's JSON decoder.
        """
        if not self.body.strip():
            raise BadRequest("Request decode failed: EOF")
        value = load_json(self.body)
        if not isinstance(value, dict | None):
            raise BadRequest("Request decode failed: expected a JSON object")
        return value or {}


class Match(Struct):
    """The routes that match a path, keyed by HTTP method.

    If the path would match only with a trailing slash, `routes` is empty and `redirect` is set.
    """

    routes: Mapping[str, Route]
    params: dict[str, str]
    redirect: str = ""

    @property
    def allow(self) -> str:
        """The Allow header: OPTIONS first, then the methods in the order in which they were registered."""
        return ",".join(("OPTIONS", *self.routes))


@dataclass(slots=True, eq=False)
class _Place:
    """A node in the router's tree of path segments."""

    static: dict[str, _Place] = field(default_factory=dict)
    routes: dict[str, Route] = field(default_factory=dict)
    one: _Place | None = None
    rest: dict[str, Route] = field(default_factory=dict)
    names: tuple[str, ...] = ()


class Router:
    """Finds routes by path. Paths without placeholders cost one dictionary look-up."""

    def __init__(self, routes: Iterable[Route]) -> None:
        self._root = _Place()
        #: By literal path, such as "/v1/kv": the places that match any rest, so that a walk can start there.
        self._before_rest: dict[str, _Place] = {}
        self._exact: dict[str, Match] = {}
        for route in routes:
            self._add(route)

    def find(self, raw_path: str) -> Match | None:
        """Return the match for an undecoded path, or None. Literal segments win over placeholders."""
        exact = self._exact.get(raw_path)
        if exact is not None:
            return exact
        parent = raw_path.rpartition("/")[0]
        if (place := self._before_rest.get(parent)) is not None:
            return self._walk(place, raw_path, len(parent) + 1, ())
        if not raw_path.startswith("/"):
            return None
        return self._walk(self._root, raw_path, 1, ())

    def _add(self, route: Route) -> None:
        segments = route.path.strip("/").split("/")
        place = self._root
        for i, segment in enumerate(segments):
            if segment.startswith("{"):
                if i == len(segments) - 1:
                    place.rest[route.method] = route
                    place.names = _names(route.path)
                    if i and len(place.names) == 1:
                        self._before_rest[route.path.rpartition("/")[0]] = place
                    return
                place.one = place.one or _Place()
                place = place.one
            else:
                place = place.static.setdefault(segment, _Place())
        place.routes[route.method] = route
        place.names = place.names or _names(route.path)
        if "{" not in route.path:
            self._exact[route.path] = Match(place.routes, {})

    def _walk(self, place: _Place, path: str, at: int, values: tuple[str, ...]) -> Match | None:
        end = path.find("/", at)
        segment = path[at:] if end < 0 else path[at:end]
        child = place.static.get(segment)
        if child is not None:
            if end < 0:
                if child.routes:
                    return self._matched(child, child.routes, values)
                if child.rest:
                    return Match({}, {}, redirect=path + "/")
            else:
                found = self._walk(child, path, end + 1, values)
                if found is not None:
                    return found
        if place.one is not None and segment:
            if end < 0:
                if place.one.routes:
                    return self._matched(place.one, place.one.routes, (*values, segment))
            else:
                found = self._walk(place.one, path, end + 1, (*values, segment))
                if found is not None:
                    return found
        if place.rest:
            return self._matched(place, place.rest, (*values, path[at:]))
        return None

    @staticmethod
    def _matched(place: _Place, routes: dict[str, Route], values: tuple[str, ...]) -> Match:
        names = place.names
        if len(values) == 1:
            value = values[0]
            return Match(routes, {names[0]: unquote(value) if "%" in value else value})
        return Match(routes, {n: unquote(v) if "%" in v else v for n, v in zip(names, values)})


def _names(path: str) -> tuple[str, ...]:
    return tuple(s[1:-1] for s in path.split("/") if s.startswith("{"))
