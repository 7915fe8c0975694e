"""The watch types, their parameters, and the API request that each one makes.

The flags of `rostra watch` and a file's `watches` describe the same object (`WATCH` in schema.py). Error texts are
Consul's.
"""

from collections.abc import Mapping

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


class Watch:
    """The blocking query of one watch. `parts` is its path below `/v1/`, and `title` a label such as `key a/b`."""

    def __init__(
        self,
        type: str,
        title: str,
        parts: tuple[str, ...],
        query: dict[str, Any],
        datacenter: str,
        token: str,
        is_stale: bool,
    ) -> None:
        self.type = type
        self.title = title
        self.parts = parts
        self.query = query
        self.datacenter = datacenter
        self.token = token
        self.is_stale = is_stale

    def shown(self, answer: Any) -> object:
        """Convert a response's JSON to the handler's input. None stands for a missing key (404)."""
        if self.parts[0] != "kv" or not answer:
            return answer
        rows = [{**row, "Session": row.get("Session", "")} for row in answer]
        return rows[0] if self.type == "key" else rows


class _Type:
    def __init__(self, path: str, needs: str = "", takes: tuple[str, ...] = ()) -> None:
        self.path = path
        self.needs = needs  # the parameter that ends the path
        self.takes = takes


TYPES = {
    "key": _Type("kv", "key"),
    "keyprefix": _Type("kv", "prefix"),
    "services": _Type("catalog services", takes=("filter",)),
    "nodes": _Type("catalog nodes", takes=("filter",)),
    "service": _Type("health service", "service", ("tag", "passingonly", "filter")),
    "checks": _Type("health state any", takes=("service", "state", "filter")),
    "event": _Type("event list", takes=("name",)),
    "connect_roots": _Type("agent connect ca roots"),
    "connect_leaf": _Type("agent connect ca leaf", "service"),
    "agent_service": _Type("agent service", "service_id"),
}
_OF_ALL = {"type", "datacenter", "token", "stale", "handler_type", "handler", "args", "http_handler_config"}


def read_watch(given: Mapping[str, Any]) -> Watch:
    """Validate a watch's parameters and return its query. Raises ValueError."""
    name = given.get("type") or ""
    if not name:
        raise ValueError("Watch type must be specified")
    if name not in TYPES:
        raise ValueError(f"Unsupported watch type: {name}; the types are {', '.join(TYPES)}")
    needs = TYPES[name].needs
    takes = TYPES[name].takes
    said = {key for key, value in given.items() if value}
    if unknown := sorted(said - _OF_ALL - {needs, *takes}):
        known = ", ".join(filter(None, (needs, *takes))) or "none"
        raise ValueError(f"Invalid parameters: [{' '.join(unknown)}]; type {name} takes {known}")
    if needs and needs not in said:
        raise ValueError(f"Must specify a single {needs} to watch")
    if {"service", "state"} <= said:
        raise ValueError("Cannot specify service and state")
    parts = TYPES[name].path.split()
    query: dict[str, Any] = {}
    if needs:
        parts.append(given[needs])
    if name == "keyprefix":
        query["recurse"] = ""
    elif name == "checks" and "service" in said:
        parts = ["health", "checks", given["service"]]
    elif name == "checks" and "state" in said:
        parts[-1] = given["state"]
    elif name == "service":
        query = {"tag": list(given.get("tag") or ()), "passing": "1" if "passingonly" in said else None}
    elif name == "event":
        query["name"] = given.get("name") or None
    if "filter" in said:
        query["filter"] = given["filter"]
    datacenter = given.get("datacenter") or ""
    token = given.get("token") or ""
    title = f"{name} {given[needs]}" if needs else name
    return Watch(name, title, tuple(parts), query, datacenter, token, bool(given.get("stale")))


def handler_problem(given: Mapping[str, Any]) -> str:
    """Return the error in the handler settings of a watch from a file, or ""."""
    kind = given.get("handler_type") or "script"
    http = given.get("http_handler_config")
    programs = [name for name in ("args", "handler") if given.get(name)]
    if kind not in ("script", "http"):
        return f"Handler type '{kind}' not recognized: script or http"
    if len(programs) > 1 or (programs and http):
        return "Only one watch handler allowed"
    if kind == "script" and not programs:
        return 'Must define a watch handler: args = [PROGRAM, …], or handler_type = "http"'
    if kind == "http" and not http:
        return "Handler type 'http' requires 'http_handler_config' to be set"
    if http and not (http.get("path") or "").startswith(("http://", "https://")):
        return "http_handler_config needs a path: an http:// or https:// URL"
    return ""
