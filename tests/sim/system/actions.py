"""Readers and operators' actions, which `tests/support/generated/` draws from the route table."""

import itertools
import math
import random
from contextlib import suppress
from functools import partial

from tests.sim.system.client import Client
from tests.sim.system.hosts import Host
from tests.sim.system.kernel.scheduler import kernel, sleep
from tests.sim.system.world import PRIMARY, PROGRESS, SECONDARY, World
from tests.support.generated import requests
from tests.support.generated.requests import Generator, Request, Response, Unavailable

#: The variables that name what the workloads depend on.
LIVE = {"live_session", "live_key", "live_node"}
#: What the actions of an incident can be aimed at: one of those variables, or an effect.
AIMS = ("live_session", "live_session", "live_key", "live_node", "restores", "restores", "leaves", "elects")
#: The variables that change within a burst of requests for one object.
VARYING = {"new", "status", "action", "enable"}
STREAM_S = 20.0
ATTEMPTS = 8
#: How long an agent takes to register again what an operator has removed from the catalog.
RESYNC_S = 20.0


class Actions:
    def __init__(self, world: World) -> None:
        self._world = world
        self._generator = Generator(self._send)
        self._secondary_snapshots: set[bytes] = set()
        rng = world.rng("routes")
        self._routes = requests.draw_routes(rng, rng.choice((3, 10, 30)), lambda name: not name.startswith("GET "))
        #: The routes that can be aimed at the workloads. Incidents use these.
        self._aimed_routes = [rng.choice(_routes_aimed_at(aim)) for aim in rng.sample(AIMS, rng.randint(1, 3))]
        if any(route.startswith("PUT /v1/snapshot") for route in (*self._routes, *self._aimed_routes)):
            world.operator.start_thread(partial(self.read, world.primary[0], ["GET /v1/snapshot"], 30, rng))

    def act(self, number: int, focus: Host | None, rng: random.Random) -> None:
        """Send a write, or sometimes a burst of one route's writes."""
        route = rng.choice(self._aimed_routes if focus else self._routes)
        count = 1 if focus else rng.choice((1, 1, 1, 1, 1, 1, 10, 30))
        has_one_object = rng.random() < 0.5
        scene = self._scene(focus)
        until = kernel.now + STREAM_S
        for sent in range(count):
            began = kernel.now
            with suppress(Unavailable):
                request, response = self._generator.perform(route, rng, scene, LIVE if focus else ())
                if not sent:
                    others = f", and {count - 1} more of its route" if count > 1 and not request.effect else ""
                    self._world.note(f"EVENT {number}: {request}: {response.status}{others}", at_s=began)
                if request.effect or kernel.now > until:
                    return
                if has_one_object:
                    scene |= {name: [value] for name, value in request.values.items() if name not in VARYING}

    def take_locks_from(self, host: Host, rng: random.Random) -> None:
        """Destroy the sessions of a host's holders, as an operator does who finds that the host hangs."""
        world = self._world
        sleep(rng.uniform(0, 3))
        client = Client(rng.choice([other for other in world.hosts if other is not host]))
        if rng.random() < 0.6:
            world.note(f"the operator transfers the leadership of {client.host.site}")
            client.put("/v1/operator/raft/transfer-leader", timeout_s=3)
        for hold in [hold for hold in world.holds.values() if hold.host is host]:
            world.note(f"the operator destroys the session of {host} for {hold.key}")
            world.touched_at[hold.session] = kernel.now
            client.put(f"/v1/session/destroy/{hold.session}?dc={hold.site}")
            world.touched_at[hold.session] = kernel.now

    def try_every_route(self, rng: random.Random) -> None:
        """Send requests until each route has succeeded. The routes with lasting effects come last."""
        failures = []
        for route in sorted(requests.routes(), key=_severity):
            outcome = ""
            for _ in range(ATTEMPTS):
                try:
                    request, response = self._generator.perform(route, rng, self._scene(self._world.hosts[0]))
                except Unavailable as e:
                    outcome = outcome or f"no value for {e}"
                    continue
                outcome = "" if response.status == 200 else f"{request} got {response}"
                sleep(5 if request.effect else 0.1)
                if not outcome:
                    break
            failures += [f"{route}: {outcome}"] if outcome else []
        if failures:
            advice = "add an example to tests/support/generated/examples.txt, or a reason to EXCLUDED"
            self._world.violate(PROGRESS, "\n".join([f"these routes never succeeded; {advice}", *failures]))

    def read(self, host: Host, routes: list[str], pause_s: float, rng: random.Random) -> None:
        """Poll these routes in turn at this host, as an open page of the web UI or an application does."""
        for route in itertools.cycle(routes):
            sleep(pause_s * rng.uniform(0.1, 1.9) / len(routes))
            with suppress(Unavailable):
                self._generator.perform(route, rng, self._scene(None) | {"host": [host.name]})

    def _scene(self, focus: Host | None) -> dict[str, list[str]]:
        world = self._world
        holds = [hold for hold in world.holds.values() if hold.host is focus] or list(world.holds.values())
        holds = holds[-1:] if focus else []
        return {
            "host": [host.name for host in world.primary if host.excused_until < math.inf],
            "node": [host.name for host in world.primary],
            "server": [host.name for host in world.servers()],
            "server_address": [host.address for host in world.servers()],
            "client": [host.name for host in world.primary if not host.is_server],
            "secondary": [host.name for host in world.servers(SECONDARY)],
            "dc": [PRIMARY, SECONDARY] if world.plan.has_secondary else [],
            "live_node": [focus.name] if focus and focus.site == PRIMARY else [],
            "live_session": [hold.session for hold in holds],
            "live_key": [hold.key for hold in holds],
            "live_site": [hold.site for hold in holds],
        }

    def _send(self, request: Request) -> Response:
        world = self._world
        host = world.by_name[request.at]
        self._touch(request, host)
        if request.effect == "restores":
            world.begin_restore()
        elif request.effect == "leaves":  # it can take effect long after the client has given up
            host.agent.start_after_exit(world.rng(kernel.now).uniform(3, 20))
        response = Client(host).request(
            request.method, request.path, request.body, token=request.token, timeout_s=STREAM_S
        )
        self._touch(request, host)
        world.trace(f"{request} got {response}"[:400])
        if response.status == 200:
            world.count("route", request.route)
        if request.route == "GET /v1/snapshot" and (host.site == SECONDARY or f"dc={SECONDARY}" in request.path):
            self._secondary_snapshots.add(response.body)
        if request.effect == "restores":
            world.operator.start_thread(partial(world.end_restore, response))
        return response

    def _touch(self, request: Request, host: Host) -> None:
        """Record what a write may disturb. This is called before it is sent, and again after its response."""
        world = self._world
        if request.method == "GET":
            return
        for name in LIVE & request.values.keys():
            world.touched_at[request.values[name]] = kernel.now
        if "live_node" in request.values:
            world.excuse(world.by_name[request.values["live_node"]], RESYNC_S)
        if request.effect == "leaves":
            world.excuse(host, STREAM_S)
        elif request.effect == "retires":
            world.excuse(world.by_name[request.values["client"]], math.inf)
        elif request.effect == "restores" and request.body in self._secondary_snapshots:
            world.reshaped_by = "the primary has got the secondary's snapshot"
        elif request.effect == "reshapes":
            world.reshaped_by = request.route


def _routes_aimed_at(aim: str) -> list[str]:
    return [
        route
        for route, examples in requests.examples().items()
        for example in examples
        if aim in (*requests.variables_of(example), example.headers.get("effect"))
    ]


def _severity(route: str) -> int:
    effects = {example.headers.get("effect") for example in requests.examples()[route]}
    needs_revocation = "revoke" in route
    return 2 * ("reshapes" in effects) + ("leaves" in effects or needs_revocation)
