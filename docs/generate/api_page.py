"""The tables of docs/reference/api.md, from the routes: `make docs` writes them, and a test compares them.

A route has its declaration (`Route` and `parameters` in agent/http) and the docstring of its handler: what it does, and
after `Beyond Consul: ` what Consul lacks. MEANINGS describes the parameters. Permissions are traced in the code.
The page only names the routes that are internal to Rostra's own programs. `openapi/` uses the same sources.
"""

import inspect
import re
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any

from docs.generate.permissions import permissions_of
from rostra.agent.api.routes import all_routes
from rostra.agent.http.parameters import EVERYWHERE
from rostra.agent.http.routing import Route

PAGE = Path(__file__).parents[2] / "docs/reference/api.md"
#: What stands above it in the page is written by hand.
BEGIN = "<!-- Below this line `make docs` writes, from the routes. -->\n"


#: What parameters mean, for docs/reference/api.md. Where a route means something else by a name, its handler's
#: docstring says so.
MEANINGS = {
    "acquire": "ID of the session that acquires the lock on the key",
    "actor": "only entries whose writer's AccessorID, token description, login subject or node name contains this text",
    "address": "address of the server, with its port",
    "at": "the state to read: an index, an RFC 3339 time, or a duration before now",
    "to": "the state to restore, in the same forms as `at`",
    "deleted": "only deletions",
    "partial": "name the objects that cannot be restored or read, and continue with the rest",
    "days": "the number of days for which a replaced version is kept",
    "size-mib": "the size limit of the earlier versions of all keys",
    "version": "only the versions written at this index",
    "versions": "the number of earlier versions that each object keeps",
    "authmethod": "only objects that belong to the auth method with this name",
    "by": "`source` or `destination`: the side that `name` refers to; for flows, the fields to group by",
    "accessor": "AccessorID of the token to examine; default: the caller's token",
    "cached": "respond from the agent's cache, however old unless `Cache-Control: max-age` limits it; `X-Cache` and"
    " `Age` report a hit and its age, but see [above](#reads) for prepared queries",
    "check-revocations": "refuse a restore that would undo the revocation of a token, role or policy",
    "cas": "write only if ModifyIndex has this value; 0: only if the object does not exist (this creates no role or"
    " token); rollback: see its route",
    "compile-dc": "the datacenter for which the discovery chain is compiled",
    "connect": "`true`: only instances that accept mesh connections",
    "consistent": "the leader confirms its leadership before it responds",
    "cursor": "the `Cursor` of the previous response",
    "dc": "the datacenter; see [above](#other-datacenters)",
    "denied": "only traffic that intentions denied",
    "destination": "name of a service, or `*`",
    "details": "count instances in maintenance mode separately, and list the external sources of services",
    "enable": "`true` or `false`",
    "expanded": "also show the token's policies and roles in full, and the agent's ACL settings",
    "create-token": "register the service with its own token, which the agent creates or reuses; needs `acl:write`",
    "explain": "see [above](#explanations); discovery chain: see its route",
    "filter": "an expression in Consul's [filter language](#filters)",
    "flags": "a number to store with the value",
    "format": "an alternative response format: `text` for health, `prometheus` for metrics",
    "global": "include all datacenters",
    "hash": "wait up to `wait` until `X-Consul-ContentHash` differs from this value",
    "host": "only the node with this name",
    "id": "ID or name of a server",
    "index": "wait up to `wait` until `X-Consul-Index` exceeds this value and the result has changed",
    "kind": "audit log: part of the operation's kind, such as `kv`; timeline: the kinds of change; topology and"
    " mesh-check: the kind of the service or upstream",
    "keep": "comma-separated parts of the current state to keep: `ca`, `acl`, `operator`",
    "keys": "return only the names of keys",
    "limit": "maximum number of results",
    "live": "return the latest individual calls instead of totals",
    "local": "only this host's data, without contacting the servers",
    "local-only": "`true`: the keys of this datacenter; 400 on a write",
    "logjson": "write one JSON object per line",
    "loglevel": "`trace`, `debug`, `info` (default), `warn` or `error`. Envoy has no default, takes `warning` for"
    " `warn`, and also `critical` and `off`",
    "name": "only objects with this name (repeatable for intentions); ACLs: the name of the resource to check",
    "merge-central-config": "merge proxy-defaults and service-defaults into the returned proxies",
    "mesh": "instead of `passing`, only the instances that [serve in the mesh](health.md#which-instances-serve):"
    " `preferred`, or `usable`, which adds the last resort",
    "method": "HTTP method of the request to explain; default: `GET`",
    "path": "path of the request to explain; default: `/`",
    "near": "sort by round-trip time from this node; `_agent` is the agent's own, and for prepared queries `_ip`"
    " is the client's",
    "node": "only nodes whose name matches this regular expression",
    "node-meta": "only results on nodes with this `name:value` metadata; repeatable",
    "note": "output of the check",
    "ns": "there are no namespaces: 400 on routes such as `kv` and `health`, and ignored on the others",
    "uses": "hash of the snapshot that the proxy is using, if it differs from `hash`",
    "force": "a node that the rotation should not wait for (repeatable), or: accept what the refusal warns of",
    "step": "the rotation step: `begin`, `pause`, `resume`, `rollback` or `finish`",
    "order": "ID of the last command that the proxy has carried out",
    "outcome": "only entries with this outcome: `applied`, `refused`, `without effect` or `unknown`",
    "passing": "only instances whose checks all pass, including the node's checks",
    "peer": "read what this peer exports, instead of the local catalog; see [above](#peers)",
    "pem": "return PEM instead of JSON",
    "policy": "only objects that have the policy with this ID",
    "pretty": "indent the JSON",
    "prune": "also remove the node from the member list",
    "raw": "return only the value, without JSON",
    "reason": "free text that explains the maintenance",
    "draining": "also list the deregistered proxies that still drain",
    "recurse": "all keys with this prefix",
    "relay-factor": "a number up to 5; has no effect",
    "release": "ID of the session that releases the lock on the key",
    "report": "return the deleted and the remaining tokens instead of `true`",
    "resource": "the ACL resource, such as `service` or `key`",
    "role": "only tokens that have the role with this ID",
    "replace-existing-checks": "deregister the service's checks that are not in the body",
    "segment": "a Consul Enterprise network segment; there are none",
    "separator": "truncate key names after the first such separator behind the prefix, to list folders",
    "proxy": "ID of a sidecar or gateway of this agent",
    "site": "the peer or datacenter that the upstream names",
    "service": "events: a regular expression for the ID of a service of the node; elsewhere: the name of a service",
    "servicename": "only tokens that have a service identity with this name",
    "since": "start of the time range, as a duration before now such as `90s`, `1h` or `14d`",
    "source": "name of a service, or `*`; for intentions, also `peer:NAME/service`",
    "source-type": "`consul`",
    "stale": "any server may respond, without contacting the leader",
    "tag": "only instances with this tag (repeatable); events: a regular expression for a tag of `service`",
    "token": "the caller's token; or use the header `X-Consul-Token` or `Authorization: Bearer`",
    "type": "DNS record type, such as `A`, `AAAA`, `SRV` or `ANY`",
    "until": "end of the time range: a duration before now, or an RFC 3339 time; `since` then takes both forms too",
    "verb": "`read`, `list` or `write`",
    "verify": "check that the audit log has not been modified",
    "wait": "how long to wait for a change, such as `30s`",
    "wan": "members: the servers of all datacenters; join: link a datacenter (both need a value: `wan=1`)",
    "why": "report who holds the lock, and why the previous holder lost it",
}


def told(of: Callable[..., Any]) -> tuple[str, str]:
    """Return a handler's description and its advantage over Consul, from its docstring."""
    function = of.func if isinstance(of, partial) else of
    text, _, better = " ".join((inspect.getdoc(function) or "").split()).partition("Beyond Consul: ")
    return text.strip(), better[:1].upper() + better[1:]


def described(route: Route) -> str:
    """Return a route's description, without the sentences that only describe Consul."""
    text, better = told(route.handler)
    if "Consul" in better.replace("X-Consul", ""):
        return f"{text} {_ABOUT_CONSUL.sub('', better).strip()}".strip()
    return f"{text} Beyond Consul: {better}" if better else text


def section_of(route: Route) -> str:
    return "internal" if _INTERNAL.match(route.path) else _resource(route)


def tables(routes: Iterable[Route]) -> str:
    """All that follows BEGIN."""
    routes = sorted(routes, key=lambda route: (_resource(route), route.path, route.method))
    internal = dict.fromkeys(f"`{route.path}`" for route in routes if _INTERNAL.match(route.path))
    routes = [route for route in routes if not _INTERNAL.match(route.path)]
    parts = ["## Routes"]
    for resource, group in groupby(routes, _resource):
        parts += [f"### {resource}", table(_HEAD, _rows(list(group)))]
    parts += ["### internal", f"These routes serve web UIs, the CLI and the built-in proxy: {', '.join(internal)}."]
    used = {name for route in routes for name in route.query or ()}
    parts += [
        "## Parameters",
        table(("Parameter", "Meaning"), [(f"`{n}`", MEANINGS.get(n, "")) for n in sorted(used)]),
    ]
    return "\n\n".join(parts) + "\n"


_HEAD = ("Route", "Description", "Parameters", "Permissions")
#: The parameters that the tables call "blocking".
_BLOCKING_READ = frozenset({"index", "consistent", "stale"})
_INTERNAL = re.compile(r"/v1/(internal/|agent/(connect/(proxy|flows)|migration)/)")
#: A sentence that only describes Consul.
_ABOUT_CONSUL = re.compile(r"(?:^|(?<=\.) )(?:In )?Consul\b.*?\.(?= |$)")
_SECTIONS = {"links": "link", "peerings": "peering", "exported-services": "peering", "imported-services": "peering"}


def _resource(route: Route) -> str:
    name = route.path.split("/")[2]
    return _SECTIONS.get(name, name)


def _rows(routes: list[Route]) -> list[tuple[str, ...]]:
    """Return one row for all routes that have the same description and permissions."""
    groups: dict[tuple[str, str], list[Route]] = {}
    for route in routes:
        groups.setdefault((described(route), _listed(permissions_of(route))), []).append(route)
    rows = []
    for (text, permissions), group in groups.items():
        common = frozenset.intersection(*map(_parameters, group))
        names = "<br>".join(_named(route, _parameters(route) - common) for route in group)
        if common >= _BLOCKING_READ:
            parameters = f"[blocking](#reads) {_listed(common - _BLOCKING_READ)}".strip()
        else:
            parameters = _listed(common)
        rows.append((names, text, parameters, permissions))
    return rows


def _parameters(route: Route) -> frozenset[str]:
    return frozenset(route.query or ()) - EVERYWHERE - {"wait", "ns"}


def _named(route: Route, own_parameters: frozenset[str]) -> str:
    name = f"`{route.method} {route.path}`"
    return f"{name} (also {_listed(own_parameters)})" if own_parameters else name


def _listed(names: Iterable[str]) -> str:
    return " ".join(f"`{name}`" for name in sorted(names))


def table(head: tuple[str, ...], rows: Sequence[tuple[str, ...]]) -> str:
    """Without the columns in which nothing stands."""
    columns = [(name, "---", *cells) for name, *cells in zip(head, *rows) if any(cells)]
    return "\n".join(f"| {' | '.join(cell.replace('|', '&#124;') for cell in row)} |" for row in zip(*columns))


def write() -> None:
    above, begin, _ = PAGE.read_text().partition(BEGIN)
    PAGE.write_text(above + (begin or BEGIN) + "\n" + tables(all_routes()))
