"""Settings, readers and operators' actions from the generator that the simulation of the whole cluster uses too.

They are the background of the events, so those that would themselves disturb the applications are left out.
"""

import json
import random
import re
import tempfile
from collections.abc import Callable
from functools import partial
from typing import Any

from rostra.agent import config
from tests.support.generated import requests, settings
from tests.support.generated.requests import Generator, Request, Response, Unavailable
from tests.torture.fleet import REQUEST_ERRORS, Fleet

SETTINGS = 8
READERS = 3
#: Settings that change a deadline or a limit on which the oracles rely, or that `rostra init` and the timers set.
_DISTURBING_SETTINGS = re.compile(
    r"session_.*|.*reconnect_timeout|performance\..*|autopilot\..*|limits\..*|leave_on_terminate|transfer_slow_leader"
    r"|acl\..*|default_intention_policy|proxy\..*|offline_start\..*|dns_config\.(max_stale|allow_stale|rate_limit)"
    r"|auto_reload_config|log_json|telemetry\..*"
)
#: The writes whose objects are all their own.
_HARMLESS_WRITES = re.compile(
    r"\w+ /v1/(acl/(policy|role|token|auth-method|binding-rule|log)|kv/|txn|session/|query|event/|connect/intentions"
    r"|rostra/(undo|(history|rollback)/(kv|prefix|intention|policy))).*"
)


def draw_settings(seed: int) -> dict[str, Any]:
    rng = random.Random(f"settings {seed}")
    drawn: dict[str, Any] = {}
    while len(drawn) < SETTINGS:
        key, value = settings.draw(rng)
        if not _DISTURBING_SETTINGS.fullmatch(key) and _is_accepted(drawn | {key: value}):
            drawn[key] = value
    return drawn


class GeneratedRequests:
    def __init__(self, fleet: Fleet, seed: int) -> None:
        self._fleet = fleet
        self._seed = seed
        self._generator = Generator(self._send)
        hosts = list(fleet.hosts)
        self._scene = {"host": hosts, "node": hosts, "service": ["unused"], "destination": ["unused"]}
        self._scene |= {name: [] for name in ("secondary", "live_node", "live_session", "live_key", "live_site")}

    def senders(self) -> list[Callable[[], str]]:
        """Return an operator and some readers. Each call of one sends a request, and returns its outcome."""
        rng = random.Random(f"requests {self._seed}")
        writes = [name for name in requests.routes() if not name.startswith("GET") and _HARMLESS_WRITES.fullmatch(name)]
        reads = [requests.draw_routes(rng, 4, _is_finite_read) for _ in range(READERS)]
        return [partial(self._send_next, routes, random.Random(rng.random())) for routes in (writes, *reads)]

    def _send_next(self, routes: list[str], rng: random.Random) -> str:
        try:
            _, response = self._generator.perform(rng.choice(routes), rng, self._scene)
        except (Unavailable, *REQUEST_ERRORS):
            return "without a response"
        return "succeeded" if response.status == 200 else "refused"

    def _send(self, request: Request) -> Response:
        if request.method != "GET" and not _HARMLESS_WRITES.fullmatch(request.route):  # a reader's preparation
            raise Unavailable(request.route)
        token = f"{'&' if '?' in request.path else '?'}token={request.token}" if request.token else ""
        answer = self._fleet.hosts[request.at].ask(request.method, request.path + token, request.body or None)
        return Response(answer.status, answer.body)


def _is_finite_read(route: str) -> bool:
    return route.startswith("GET") and not route.endswith(("/monitor", "/stream"))


def _is_accepted(drawn: dict[str, Any]) -> bool:
    with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
        json.dump(settings.nested(drawn), file)
        file.flush()
        try:
            config.load([f"-config-file={file.name}", "-bind=127.0.0.1", "-data-dir=/nonexistent"])
        except config.ConfigErrors:
            return False
    return True
