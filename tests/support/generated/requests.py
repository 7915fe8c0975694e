"""Draws requests from the product's route table, for the simulation of the whole cluster and the torture test.

A route takes part by itself: its placeholders and parameters get the values of the variables with their names. A route
that needs more has examples in `examples.txt`, and one that cannot succeed has a reason in `EXCLUDED`.
"""

import functools
import json
import random
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from rostra.agent.api.routes import all_routes
from rostra.agent.http.routing import Route, Router
from tests.support.consul.scripted_requests import Scripted, requests
from tests.support.generated import jwt

MANAGEMENT_TOKEN = "00000000-0000-4000-8000-000000000001"
#: Regular expressions for the routes that are never drawn, each with the reason.
EXCLUDED = {
    r".* /v1/acl/(create|update|destroy/.*|info/.*|clone/.*|list|rules/translate.*)"
    r"|.* /v1/operator/(keyring|utilization)": "it refuses every request",
    r"PUT /v1/acl/bootstrap": "the cluster is bootstrapped already",
    r".* /v1/acl/oidc/.*|.* /v1/(agent|operator)/migration/.*|PUT /v1/connect/ca/chain"
    r"|GET /v1/internal/ui/metrics-proxy/.*": "it needs an identity provider, Consul, an outside CA or Prometheus",
    r".* /v1/agent/connect/(envoy|proxy|flows)/.*"
    r"|GET /v1/(operator/audit|internal/federation-state/.*)": "it needs a child process",
    r"(PUT|DELETE) /v1/connect/host-denies": "only root may use it, on the agent's Unix socket",
    r"POST /v1/(peering|link)/establish|PUT /v1/link/accept/.*|POST /v1/operator/raft/peer"
    r"|PUT /v1/operator/node/.*/revoke-previous": "it needs a new site, server or host",
}
#: The variables that need no request and no knowledge of the cluster.
CONSTANTS: dict[str, Sequence[str]] = {
    "service": ("web", "api", "db"),
    "source": ("web", "api", "*"),
    "destination": ("api", "db"),
    "gateway": ("ingress", "egress"),
    "key": ("app/a", "app/b", "app/", "app/deep/c"),
    "state": ("any", "passing", "critical"),
    "status": ("passing", "warning", "critical"),
    "action": ("allow", "deny"),
    "name": ("web",),
    "since": ("1h", "10s"),
    "limit": ("1", "200"),
    "tag": ("v1",),
    "enable": ("true", "false"),
    "management_token": (MANAGEMENT_TOKEN,),
    "jwt_key": (jwt.PUBLIC_KEY_PEM.replace("\n", "\\n"),),
    "jwt": (jwt.TOKEN,),
    **dict.fromkeys(("passing", "recurse", "keys", "stale", "consistent", "cached", "details", "explain"), ("true",)),
}
#: How often a request uses an object that exists, instead of a new one.
REUSE_SHARE = 0.7
KEPT_MAX = 3
_VARIABLE = re.compile(r"\$([a-z_]+)")
_PLACEHOLDER = re.compile(r"\{(\w+)\}")


@dataclass
class Response:
    status: int
    body: bytes = b""
    #: By name, in lower case.
    headers: dict[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        names = {0: "a refused connection", 1: "a broken connection", 2: "no response"}
        text = f"({len(self.body)} bytes)" if b"\0" in self.body[:200] else self.body[:200].decode(errors="replace")
        return f"{names.get(self.status, self.status)} {text}".strip()

    @functools.cached_property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def index(self) -> int:
        return int(self.headers.get("x-consul-index", 0))

    @property
    def is_stream(self) -> bool:
        return self.headers.get("transfer-encoding") == "chunked"

    @property
    def is_true(self) -> bool:
        return self.status == 200 and self.body.strip() == b"true"


@dataclass
class Request:
    route: str
    method: str
    path: str
    body: bytes
    #: The name of the host whose agent gets it.
    at: str
    #: "" stands for a management token.
    token: str
    #: What it does to a cluster beyond its own objects, as `examples.txt` explains, or "".
    effect: str
    #: The values of its variables.
    values: dict[str, Any]

    def __str__(self) -> str:
        body = self.body[:160].decode() if self.body.isascii() else f"({len(self.body)} bytes)"
        return f"{self.method} {self.path} {body}".strip() + f" at {self.at}"


class Unavailable(Exception):
    """A variable has no value, because the cluster lacks such a thing, or refused to create one."""


def name_of(route: Route) -> str:
    return f"{route.method} {route.path}"


def excluded_because(name: str) -> str:
    return next((reason for pattern, reason in EXCLUDED.items() if re.fullmatch(pattern, name)), "")


@functools.cache
def routes() -> dict[str, Route]:
    """Return the routes that can be drawn, by name."""
    return {name_of(route): route for route in all_routes() if not excluded_because(name_of(route))}


@functools.cache
def examples() -> dict[str, list[Scripted]]:
    """Return at least one example of each route, by the route's name."""
    router = Router(all_routes())
    found = defaultdict(list)
    for example in requests(Path(__file__).with_name("examples.txt").read_text()):
        match = router.find(example.path.partition("?")[0])
        if match and example.method in match.routes:  # an earlier release lacks some
            found[name_of(match.routes[example.method])].append(example)
    return {
        name: found[name] or [Scripted(route.method, _PLACEHOLDER.sub(r"$\1", route.path), None)]
        for name, route in routes().items()
    }


def draw_routes(rng: random.Random, count: int, is_wanted: Callable[[str], bool]) -> list[str]:
    """Draw names of routes. Half of them are drawn by family, so that large families do not crowd out the others."""
    names = [name for name in routes() if is_wanted(name)]
    families = defaultdict(list)
    for name in names:
        families[name.split("/")[2]].append(name)
    return [rng.choice(rng.choice((names, rng.choice(list(families.values()))))) for _ in range(count)]


def variables_of(example: Scripted) -> list[str]:
    return _VARIABLE.findall(" ".join((example.path, example.body or "", *example.headers.values())))


class Generator:
    """Sends valid requests through `send`. It first creates the objects that a request needs, and remembers them."""

    def __init__(self, send: Callable[[Request], Response]) -> None:
        self._send = send
        self._kept: dict[str, list[Any]] = defaultdict(list)

    def perform(
        self, route: str, rng: random.Random, scene: Mapping[str, Sequence[str]], aim: Collection[str] = ()
    ) -> tuple[Request, Response]:
        """Send one request of a route. Raises Unavailable.

        `scene` has the values of the variables that describe the cluster. Examples with a variable of `aim` come first.
        """
        usable = [one for one in examples()[route] if all(scene.get(name, True) for name in variables_of(one))]
        if not usable:
            raise Unavailable(route)
        aimed = [one for one in usable if any(name in aim for name in variables_of(one))]
        return self._perform(route, self._varied(route, rng.choice(aimed or usable), rng, scene), rng, scene, {})

    def _varied(self, route: str, example: Scripted, rng: random.Random, scene: Mapping[str, Any]) -> Scripted:
        """Sometimes add a parameter that the route declares to a read."""
        known = [name for name in sorted(routes()[route].query or ()) if name in CONSTANTS or scene.get(name)]
        if example.method != "GET" or not known or rng.random() < 0.6:
            return example
        name = rng.choice(known)
        return replace(example, path=f"{example.path}{'&' if '?' in example.path else '?'}{name}=${name}")

    def _perform(
        self, route: str, example: Scripted, rng: random.Random, scene: Mapping[str, Any], values: dict[str, Any]
    ) -> tuple[Request, Response]:
        def value_of(name: str) -> Any:
            if name not in values:
                values[name] = self._draw(name, rng, scene, values)
            return values[name]

        def filled(text: str) -> str:
            return _VARIABLE.sub(lambda match: str(value_of(match[1])), text)

        options = example.headers
        for needed in options.get("after", "").split():
            value_of(needed.removeprefix("$"))
        path = filled(example.path)
        body = example.body or ""
        whole = value_of(body[1:]) if _VARIABLE.fullmatch(body) else filled(body)
        data = whole if isinstance(whole, bytes) else str(whole).encode()
        at = filled(options.get("at", "$host"))
        token = filled(options.get("token", ""))
        request = Request(route, example.method, path, data, at, token, options.get("effect", ""), dict(values))
        response = self._send(request)
        if response.status == 200:
            self._keep(example, response, values)
        if response.status in (403, 404) or example.method == "DELETE":  # its objects are gone
            for name in self._kept.keys() & variables_of(example):
                self._kept[name] = [kept for kept in self._kept[name] if kept[name] != values[name]]
        return request, response

    def _draw(self, name: str, rng: random.Random, scene: Mapping[str, Any], values: dict[str, Any]) -> Any:
        if name == "new":
            return f"n{rng.getrandbits(32):x}"
        if choices := scene.get(name, CONSTANTS.get(name)):
            return rng.choice(choices)
        if self._kept.get(name) and rng.random() < REUSE_SHARE:
            kept = rng.choice(self._kept[name])
            values.update({other: value for other, value in kept.items() if other not in values})
            return kept[name]
        producers = [(route, one) for route, some in examples().items() for one in some if name in one.keep]
        if producers:
            produced = _shared(values)
            self._perform(*rng.choice(producers), rng, scene, produced)
            values.update(_shared(produced))
        if name not in values:
            raise Unavailable(f"${name}")
        return values[name]

    def _keep(self, example: Scripted, response: Response, values: dict[str, Any]) -> None:
        """Remember the values that an example keeps, with the others of its request, such as its host."""
        for name, source in example.keep.items():
            if (value := _extract(source, response, values)) is not None:
                values[name] = value
        for name in example.keep.keys() & values.keys():
            self._kept[name] = [*self._kept[name], _shared(values)][-KEPT_MAX:]


def _shared(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the variables that related requests have in common. Each request has its own `$new`."""
    return {name: value for name, value in values.items() if name != "new"}


def _extract(source: str, response: Response, values: Mapping[str, Any]) -> Any:
    """Return a variable of the request, the body, or the field at a dotted path. A list stands for its last item."""
    if source.startswith("$"):
        return values[source[1:]]
    if source == "body":
        return response.body
    value = response.json
    for name in source.split("."):
        value = (value[-1] if value else {}) if isinstance(value, list) else value
        value = value.get(name) if isinstance(value, dict) else None
    return value
