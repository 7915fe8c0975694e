"""What a route reads of a request, declared beside it: the names of its parameters and of the fields of its body.

A field or parameter that nobody reads is refused where Consul refuses it. Where Consul ignores it, so does Rostra, and
the answer says so in `X-Rostra-Warning`. An unknown field with an empty value is always ignored in that way. What a
route does not declare, its handler does not see. `ns` is declared by the routes where Consul's own edition without
namespaces refuses it. docs/reference/api.md is made of these declarations.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from rostra.agent.definitions.fields import ENTERPRISE, DecodeError, quoted, read
from rostra.agent.definitions.schema import Table
from rostra.agent.definitions.unknown import drop_empty_unknown
from rostra.agent.http.errors import HttpError
from rostra.agent.http.routing import Request, Route
from rostra.wire.errors import BadRequest

WARNING_HEADER = "X-Rostra-Warning"
#: So many names are shown.
_SHOWN_MAX = 8
_NAMESPACE_HEADER, _PARTITION_HEADER = "X-Consul-Namespace", "X-Consul-Partition"

#: What every route takes, and what those take besides that answer with rows of the state.
EVERYWHERE = frozenset(("dc", "token", "pretty"))
MODES, BLOCKING = frozenset(("stale", "consistent")), frozenset(("index", "wait"))
#: Every read may be asked with these: clients add them to all, and `read_options` looks whether they make sense.
_OF_READS = MODES | BLOCKING | {"cached"}

#: What parameters mean, for docs/reference/api.md. Where a route means something else by a name, its handler's
#: docstring says so.
MEANINGS = {
    "acquire": "the session that is to hold the lock on the key",
    "actor": "part of the AccessorID or node that wrote",
    "address": "of the server, with its port",
    "authmethod": "only what belongs to the auth method of this name",
    "by": "`source` or `destination`: which side `name` is on",
    "accessor": "AccessorID of the token that is meant; default: the caller's",
    "cached": "answer from the agent's own watch, however old; `X-Cache` and `Age` say whether and how old",
    "cas": "write only if the ModifyIndex is still this one; 0: only if there is none",
    "compile-dc": "the datacenter in which the service is meant",
    "connect": "`true`: instances that accept connections of the mesh",
    "consistent": "the leader proves first that it still leads",
    "dc": "the datacenter: another one than the agent's is refused",
    "denied": "only what intentions have denied",
    "destination": "name of a service, or `*`",
    "enable": "`true` or `false`",
    "expanded": "also show the token's policies and roles in full, and the agent's ACL settings",
    "create-token": "register the service with its own token, which the agent creates or reuses; takes `acl:write`",
    "explain": "see [above](#explanations)",
    "filter": "an expression of Consul's filter language",
    "flags": "a number that is kept with the value",
    "format": "another form of the answer: `text` or `prometheus`",
    "global": "all datacenters, of which there is one",
    "hash": "wait until the answer's `X-Consul-ContentHash` is another one, for `wait` at most",
    "host": "only the node of this name",
    "id": "ID or name of a server",
    "index": "wait until `X-Consul-Index` is above this one and the answer another one, for `wait` at most",
    "kind": "part of a command's kind, such as `kv`",
    "keep": "parts of the present state that stay, with commas: `ca`, `acl`, `operator`",
    "keys": "names only",
    "limit": "so many instances at most",
    "live": "the last single calls, in place of sums",
    "local": "only what this host has, without the servers",
    "local-only": "`true`: the keys of this datacenter",
    "logjson": "one JSON object a line",
    "loglevel": "`trace`, `debug`, `info`, `warn` or `error`; by default `info`",
    "name": "only what has this name; repeatable for intentions",
    "merge-central-config": "show proxies with what proxy-defaults and service-defaults add to them",
    "method": "of the request that is meant; default: `GET`",
    "path": "of the request that is meant; default: `/`",
    "near": "begin with what is nearest to this node; `_agent` is the agent's own",
    "node": "only nodes whose name fits this regular expression",
    "node-meta": "only what is on nodes with this `name:value`; repeatable",
    "note": "output of the check",
    "ns": "refused: there are no namespaces",
    "uses": "hash of the snapshot that the proxy uses, where that is not `hash`",
    "force": "a node for which a rotation does not wait; can be repeated",
    "step": "of a rotation: begin, pause, resume, rollback or finish",
    "order": "ID of the last order that the proxy has obeyed",
    "passing": "only instances of which all checks pass, those of the node included",
    "peer": "the peered cluster that is asked about: there are none, so the result is empty",
    "pem": "as PEM",
    "policy": "only what has the policy of this ID",
    "pretty": "JSON with line breaks",
    "prune": "forget the node altogether",
    "raw": "the value as it is, without JSON",
    "reason": "why, for others to read",
    "recurse": "all keys that begin so",
    "relay-factor": "a number up to 5, without effect",
    "release": "the session that gives the lock on the key back",
    "resource": "such as `service` or `key`",
    "role": "only tokens that have the role of this ID",
    "replace-existing-checks": "remove the service's checks that the body does not have",
    "segment": "of Consul Enterprise: there are none",
    "separator": "cut names behind the next one of these, so that they look like folders",
    "service": "only nodes with a service whose ID fits this regular expression",
    "servicename": "only tokens that have a service identity of this name",
    "since": "how far back, such as `90s`, `1h` or `14d`",
    "source": "name of a service, or `*`",
    "source-type": "`consul`",
    "stale": "any server answers, without asking the leader",
    "tag": "only instances with this tag; repeatable",
    "token": "the caller's token; as headers: `X-Consul-Token`, `Authorization: Bearer`",
    "type": "of the records: `A`, `AAAA`, `SRV`, `ANY` …",
    "verb": "`read`, `list` or `write`",
    "verify": "look whether the log is as it was written",
    "wait": "how long to wait for a change, such as `30s`",
    "wan": "the servers only",
    "why": "who holds the lock, and what ended the last hold",
}


def parameters(names: str = "") -> frozenset[str]:
    """`names`, with spaces between them, besides those of every route."""
    return EVERYWHERE.union(names.split())


def read_parameters(names: str = "") -> frozenset[str]:
    """As `parameters`, for a route that answers by `reads.answer`: it blocks, and has all modes.

    `cached`, `filter` and `explain` are names like others: they depend on what is answered.
    """
    return parameters(names) | MODES | BLOCKING


def check_parameters(request: Request, route: Route, datacenter: str) -> None:
    """Refuse namespaces, partitions and other datacenters, and note what the route does not read.

    Raises BadRequest, HttpError.
    """
    _refuse_other_partition(request)
    if route.datacenter and request.query and request.query.get("dc", datacenter) not in ("", datacenter):
        raise HttpError(500, "No path to datacenter")
    declared = route.query
    if declared is None:
        return
    query = request.query
    if query:
        if "ns" in declared and query.get("ns"):
            raise BadRequest(f'Bad request: Invalid query parameter: "ns" - {ENTERPRISE}')
        if query.get("sameness-group"):  # ignoring it would give the local instances in place of the group's
            raise BadRequest(
                'Bad request: Invalid query parameter: "sameness-group" - Sameness groups are a Consul Enterprise'
                " feature"
            )
        for name in [name for name in query.names() if name not in declared]:
            if name not in _OF_READS or request.method != "GET":
                request.ignored.append(f"parameter {quoted(name)}")
                query.drop(name)
    if request.headers.get(_NAMESPACE_HEADER):
        if "ns" in declared:
            raise BadRequest(f'Bad request: Invalid header: "{_NAMESPACE_HEADER}" - {ENTERPRISE}')
        request.ignored.append(f"header {_NAMESPACE_HEADER}")


def _refuse_other_partition(request: Request) -> None:
    """If it were ignored, a request for another partition would read or delete the data of the default one."""
    if request.headers.get(_PARTITION_HEADER, "").lower() not in ("", "default"):
        where = f'header: "{_PARTITION_HEADER}"'
    elif request.query and any(name.lower() not in ("", "default") for name in request.query.all("partition")):
        where = 'query parameter: "partition"'
    else:
        return
    raise HttpError(400, f"Invalid {where} - Partitions are a Consul Enterprise feature")


def warning(ignored: list[str]) -> str:
    """What the header says."""
    more = len(ignored) - _SHOWN_MAX
    names = ", ".join(ignored[:_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")
    return f"{names} {'was' if len(ignored) == 1 else 'were'} ignored"


def read_body(
    request: Request, table: Table, *, empty: bool = False, by: Callable[..., dict[str, Any]] = read
) -> dict[str, Any]:
    """What the body says of the fields of `table`, by their names in files. Raises BadRequest.

    `empty`: no body at all is {}. `by`: `given` gives what is there alone, see `agent/definitions/fields.py`.
    """
    value = {} if empty and not request.body else request.json_object()
    unread = drop_empty_unknown(table, value)
    try:
        found = by(table, value, unread=unread)
    except DecodeError as error:
        raise BadRequest(f"Request decode failed: {error.message}") from None
    note_unknown(request, unread)
    return found


def definition_in(request: Request, table: Table) -> dict[str, Any]:
    """Return the definition of a service or check in the body, without empty unknown fields. Raises BadRequest."""
    body = request.json_object()
    note_unknown(request, drop_empty_unknown(table, body, is_json=False))
    return body


def note_unknown(request: Request, names: Iterable[str]) -> None:
    """Name these ignored fields in the warning header of the response, each once."""
    request.ignored += [f"unknown field {quoted(name)}" for name in dict.fromkeys(names)]
