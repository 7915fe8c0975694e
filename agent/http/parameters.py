"""Declares and validates the query parameters and body fields that each route reads.

An unknown field or parameter is refused if Consul refuses it. If Consul ignores it, Rostra also ignores it and names it
in an `X-Rostra-Warning` header. An unknown field with an empty value is always ignored, with the same warning. A
handler never sees undeclared parameters. A route that declares `ns` rejects requests with a namespace, as Consul's
open-source edition does on that route. A write is refused if ignoring a parameter would make it do more.

docs/reference/api.md is generated from these declarations.
"""

from collections.abc import Callable, Iterable
from typing import Any

from rostra.agent.definitions.fields import drop_empty_unknown, quoted, read
from rostra.agent.definitions.types import ENTERPRISE, DecodeError
from rostra.agent.http.errors import HttpError
from rostra.agent.http.routing import Request, Response, Route
from rostra.mesh.fields import Table
from rostra.wire.errors import BadRequest
from rostra.wire.values.text import some_of

WARNING_HEADER = "X-Rostra-Warning"
#: Maximum number of names in the warning header.
_SHOWN_MAX = 8
_NAMESPACE_HEADER = "X-Consul-Namespace"
_PARTITION_HEADER = "X-Consul-Partition"
_OWN_PARTITION = ("", "default")

#: Parameters of every route, and the additional ones of routes that read the state.
EVERYWHERE = frozenset(("dc", "token", "pretty"))
MODES = frozenset(("stale", "consistent"))
BLOCKING = frozenset(("index", "wait"))
#: Accepted on every GET: clients add them to all reads, and `read_options` validates them.
_OF_READS = MODES | BLOCKING | {"cached"}

#: No write ignores these parameters, because they ask that it may not happen.
_CONDITIONS = frozenset(("cas", "preview", "dry-run", "dry_run", "dryrun"))
#: No deletion ignores these, and neither does the node's maintenance mode, because they ask for a part.
_SELECTORS = frozenset(("acquire", "release", "filter", "separator", "service", "node", "tag"))
#: These writes act on more if a parameter is missing. Consul lacks them, so no client sends an unknown or empty one.
_OPTIONAL_SELECTORS = {
    "/v1/connect/connections": ("source", "destination", "host"),
    "/v1/operator/guard/release": ("service",),
}
#: Consul Enterprise has namespaces for these objects, so a write would change another one than was meant.
_IN_NAMESPACES = ("/v1/acl/", "/v1/config/", "/v1/connect/intentions")
#: How clients write a switch that is off, in lower case.
_OFF = frozenset(("0", "f", "false", "no", "off", "none", "null", "undefined"))


def parameters(names: str = "") -> frozenset[str]:
    """Return the space-separated `names` plus the parameters that every route accepts."""
    return EVERYWHERE.union(names.split())


def read_parameters(names: str = "") -> frozenset[str]:
    """Return the query parameters that a read route accepts, for a route that reads through `request.reads`.

    These are the space-separated `names`, the parameters common to all routes, and those for blocking queries and
    consistency modes. Include `cached`, `filter` and `explain` in `names` if the route supports them.
    """
    return parameters(names) | MODES | BLOCKING


def check_parameters(request: Request, route: Route) -> None:
    """Refuse requests for namespaces and other partitions. Raises BadRequest, HttpError.

    Parameters that the route does not declare are removed from the query, and recorded for the warning header.
    """
    if request.headers.get(_PARTITION_HEADER, "").lower() not in _OWN_PARTITION:
        raise _other_partition(f'header: "{_PARTITION_HEADER}"')
    declared = route.query
    if request.method != "GET" and declared is not None and (request.query or request.headers.get(_NAMESPACE_HEADER)):
        _check_scope(request, route.path, declared)
    if request.query:
        _check_query(request, declared)
    if declared is not None and request.headers.get(_NAMESPACE_HEADER):
        if "ns" in declared:
            raise BadRequest(f'Bad request: Invalid header: "{_NAMESPACE_HEADER}" - {ENTERPRISE}')
        request.ignored.append(f"header {_NAMESPACE_HEADER}")


def is_on(request: Request, name: str) -> bool:
    """Return whether a switch is given, with any value that does not mean false."""
    return request.query.has(name) and request.query.get(name).lower() not in _OFF


def _check_scope(request: Request, path: str, declared: frozenset[str]) -> None:
    """Raise BadRequest if a write would do more than was asked for, because a parameter is ignored or empty."""
    query = request.query
    namespace = query.get("ns") or request.headers.get(_NAMESPACE_HEADER, "")
    if namespace.lower() not in ("", "default") and "ns" not in declared and path.startswith(_IN_NAMESPACES):
        raise BadRequest(f'Bad request: Invalid query parameter: "ns" - {ENTERPRISE}')
    selects = request.method == "DELETE" or path == "/v1/agent/maintenance"
    for name in query.names():
        if name in declared:
            if name in _OPTIONAL_SELECTORS.get(path, ()) and not query.get(name):
                raise BadRequest(f"parameter {quoted(name)} is empty, so nothing was done: give a name, or omit it")
            continue
        is_condition = name in _CONDITIONS and (name == "cas" or is_on(request, name))
        is_selector = selects and name in _SELECTORS and query.get(name)
        is_misspelled = path in _OPTIONAL_SELECTORS and name not in _OF_READS
        if is_condition or is_selector or is_misspelled:
            raise BadRequest(f"{request.method} {path} has no parameter {quoted(name)}, so nothing was done")


def _check_query(request: Request, declared: frozenset[str] | None) -> None:
    query = request.query
    if any(name.lower() not in _OWN_PARTITION for name in query.all("partition")):
        raise _other_partition('query parameter: "partition"')
    if declared is None:
        return
    if "ns" in declared and query.get("ns"):
        raise BadRequest(f'Bad request: Invalid query parameter: "ns" - {ENTERPRISE}')
    if query.get("sameness-group"):  # ignoring it would give the local instances in place of the group's
        raise BadRequest(
            'Bad request: Invalid query parameter: "sameness-group" - Sameness groups are a Consul Enterprise feature'
        )
    for name in [name for name in query.names() if name not in declared]:
        is_of_reads = name in _OF_READS or (name == "max_stale" and "index" in declared)
        if not is_of_reads or request.method != "GET":
            request.ignored.append(f"parameter {quoted(name)}")
            query.drop(name)


def _other_partition(where: str) -> HttpError:
    """Refuse a non-default partition. If it were ignored, the request would read or delete the default one's data."""
    return HttpError(400, f"Invalid {where} - Partitions are a Consul Enterprise feature")


def add_warning(response: Response, text: str) -> None:
    """Append ASCII text to the response's `X-Rostra-Warning` header."""
    earlier = response.headers.get(WARNING_HEADER)
    response.headers = {**response.headers, WARNING_HEADER: f"{earlier}; {text}" if earlier else text}


def warning(ignored: list[str]) -> str:
    """Return the value of the `X-Rostra-Warning` header."""
    return f"{some_of(ignored, _SHOWN_MAX)} {'was' if len(ignored) == 1 else 'were'} ignored"


def read_body(
    request: Request, table: Table, *, empty: bool = False, by: Callable[..., dict[str, Any]] = read
) -> dict[str, Any]:
    """Decode the JSON body with the fields of `table`. Raises BadRequest.

    The result is keyed by the snake_case names that configuration files use. If `empty` is true, a missing body is
    treated as {}. `by` is the decoding function: replace the default if absent fields must be left out of the result.
    """
    value = {} if empty and not request.body else request.json_object()
    unread = drop_empty_unknown(table, value)
    try:
        found = by(table, value, unread=unread)
    except DecodeError as error:
        raise BadRequest(f"Request decode failed: {error.message}") from None
    note_unknown(request, unread)
    return found


def decode_body(
    request: Request, table: Table, failure: str = "Request decode failed", by: Callable[..., dict[str, Any]] = read
) -> dict[str, Any]:
    """Call `read_body`, and word its error as `Bad request: FAILURE: reason`, as some of Consul's routes do."""
    try:
        return read_body(request, table, by=by)
    except BadRequest as e:
        reason = e.message.removeprefix("Request decode failed: ")
        raise BadRequest(f"Bad request: {failure}: {reason}") from None


def definition_in(request: Request, table: Table) -> dict[str, object]:
    """Return the service or check definition in the request body. Raises BadRequest.

    Unknown fields with empty values are removed, and named in the response's warning header.
    """
    body = request.json_object()
    note_unknown(request, drop_empty_unknown(table, body, is_json=False))
    return body


def note_unknown(request: Request, names: Iterable[str]) -> None:
    """Name these ignored fields in the warning header of the response, each once."""
    request.ignored += [f"unknown field {quoted(name)}" for name in dict.fromkeys(names)]


def checked_uuid(text: str, failure: str) -> str:
    """Return an ID in lower case. If it has not the length of a UUID, raise Consul's error after the text `failure`."""
    if len(text) != 36:
        raise HttpError(500, f"{failure}: index error: UUID must be 36 characters")
    return text.lower()
