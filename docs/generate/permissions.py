"""Find the permissions that a route may require, by following its handler to commands, queries and RPC methods.

The analysis follows names and runs nothing. It may therefore find a permission that no request needs.
"""

import ast
import dis
import inspect
from collections.abc import Iterator
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any

from rostra import server
from rostra.acl.authorizer import Authorizer
from rostra.agent.http.routing import Route
from rostra.agent.registration.local import LocalAgent
from rostra.mesh.entries import KINDS
from rostra.server.state.history.selection import Selection
from rostra.wire.methods import (
    Method,
    StreamMethod,
    ca,
    history,
    kv,
    mesh,
    migration,
    primary,
    sessions,
    status,
    timeline,
)

_QUESTIONS = frozenset(name for name in vars(Authorizer) if not name.startswith("_"))
_OF_KINDS = ("may_read", "may_write")
_OF_CATALOG = "node:read service:read"
_OF_VERSIONS = "acl:write intention:write key:write mesh:write service:write"
#: The permissions that the handler of an RPC method checks itself, beyond the check that it is registered with.
_CHECKED_BY_HANDLER: dict[str, str] = {
    ca.CA_CONFIGURE: "acl:write",
    history.HISTORY_PREVIEW_PURGE: _OF_VERSIONS,
    history.HISTORY_PREVIEW_UNDO: f"{_OF_VERSIONS} service:read",
    history.HISTORY_UNDO: f"{_OF_VERSIONS} service:read",
    kv.KV_CHANGES: "key:read",
    mesh.FLOWS_GATHER: f"{_OF_CATALOG} intention:read",
    mesh.HOST_DENIES_LIST: "intention:read",
    mesh.REFUSED_TRAFFIC_LIST: _OF_CATALOG,
    migration.MIGRATION_STATUS: "operator:read",
    primary.OVERRIDES_OFFERED: "acl:read intention:read",
    sessions.TXN_READ: f"{_OF_CATALOG} key:read",
    sessions.TXN_DENIED: "key:write mesh:write node:write service:write",
    status.UI_CERTIFICATE: "node:read",
    status.UI_SERVICES: _OF_CATALOG,
    timeline.TIMELINE_READ: f"{_OF_CATALOG} acl:read operator:read",
}
#: By path, the permissions of a GET that depend on the arguments of a query or method.
_OF_PATHS = {
    "/v1/acl/replication": "acl:read",
    "/v1/rostra/timeline": "intention:read key:list key:read mesh:read",
}
#: These routes need no permission, although they show their new token with a function that can check some.
_OPEN = ("/v1/acl/bootstrap", "/v1/acl/login", "/v1/acl/oidc/callback")


@cache
def _checks() -> dict[str, Any]:
    """Return the authorization check of each RPC method, from the servers' calls of `handle` and `handle_stream`."""
    root = Path(server.__path__[0])
    found = {}
    for path in root.rglob("*.py"):
        if "method_table(" not in (source := path.read_text()):
            continue
        names = vars(import_module(".".join((server.__name__, *path.relative_to(root).with_suffix("").parts))))
        for node in ast.walk(ast.parse(source)):
            match node:
                case ast.Call(ast.Name("handle" | "handle_stream"), [ast.Name(method), _, ast.Name(may)]):
                    if method in names:  # otherwise it is a parameter: no route calls the reports to the leader
                        found[names[method]] = names[may]
    return found


def permissions_of(route: Route) -> list[str]:
    """`key:read` and the like, sorted."""
    if route.path in _OPEN:
        return []
    asked = set(_OF_PATHS.get(route.path, "").split() if route.method == "GET" else ())
    waiting: list[Any] = [route.may, route.handler]
    seen = set()
    while waiting:
        one = waiting.pop()
        if id(one) in seen:
            continue
        seen.add(id(one))
        if isinstance(one, partial):
            waiting += [one.func, *one.args]
        elif isinstance(one, Method | StreamMethod):
            waiting.append(_checks().get(one))
            asked.update(_CHECKED_BY_HANDLER.get(one, "").split())
        elif isinstance(one, type):
            if issubclass(one, Selection) and hasattr(one, "apply"):
                waiting.append(one.may_write)
            waiting += [getattr(one, name, None) for name in ("allowed", "visible")]  # of a command or a query
        elif isinstance(one, FunctionType) and one.__module__.startswith("rostra."):
            one = inspect.unwrap(one)
            for step in _steps(one.__code__):
                if step.opname == "LOAD_GLOBAL":
                    waiting.append(one.__globals__.get(step.argval))
                elif step.opname == "LOAD_ATTR" and step.argval != "__annotations__":  # which cannot be evaluated
                    asked.update({step.argval} & _QUESTIONS)
                    waiting.append(getattr(LocalAgent, step.argval, None))
                    waiting += [getattr(kind, step.argval) for kind in KINDS.values() if step.argval in _OF_KINDS]
    return sorted({name.removesuffix("_all").replace("_", ":") for name in asked})


def _steps(code: CodeType) -> Iterator[dis.Instruction]:
    """With those of what is defined inside."""
    for step in dis.get_instructions(code):
        yield step
        if isinstance(step.argval, CodeType) and step.argval.co_name != "__annotate__":
            yield from _steps(step.argval)
