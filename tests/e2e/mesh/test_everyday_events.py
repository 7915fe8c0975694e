"""Everyday events cost an allowed caller nothing, and a revocation closes only the revoked caller's connections.

`web` stays allowed, and `batch` is revoked. Run with `-s` to see the results that docs/reference/connections.md shows.
"""

import shutil
import signal
import time
import uuid
from contextlib import ExitStack, closing, contextmanager
from types import SimpleNamespace

import pytest

from rostra.agent.proxies.envoy.supervision.process import SHORT_DRAIN_S, SHORT_END_S
from rostra.agent.proxies.xds.program import find_envoy
from tests.support.combinations import Caller, Mesh, Selection
from tests.support.everyday_traffic import Calls, GrpcEcho, Held
from tests.support.mesh_entries import entry
from tests.support.processes import ROSTRA, EchoServer, descendants, eventually, free_port, freeze, gone, send
from tests.support.traffic import App, needs_envoy, serve, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]

PROTOCOLS = {"db": "tcp", "cache": "tcp", "api": "http", "rpc": "grpc"}
ALLOW = {"Action": "allow"}
DENY = {"Action": "deny"}


@pytest.fixture
def scenario(processes):
    pytest.importorskip("grpc")
    with ExitStack() as stack:
        found = Scenario(processes, stack)
        yield found
        print("", *found.results, sep="\n")


@pytest.mark.long
def test_short_form(scenario):
    scenario.edits()
    scenario.reloads()
    scenario.restart_agents(signal.SIGKILL)
    scenario.revocations(drain_s=1)
    assert not scenario.losses, scenario.processes.logs()


@pytest.mark.long
def test_long_form(scenario):
    scenario.edits()
    scenario.reloads()
    scenario.restart_agents(signal.SIGTERM)
    scenario.restart_agents(signal.SIGKILL)
    scenario.rotate_ca()
    scenario.server_outage(SHORT_END_S + 30)  # also outlasts any short drain time of the events so far
    scenario.revocations(drain_s=5)
    scenario.second_destination()
    scenario.kill_calling_proxies()
    scenario.restart_calling_host()
    assert not scenario.losses, scenario.processes.logs()


@pytest.mark.long
def test_moves(scenario):
    scenario.moves()
    scenario.restart_agents(signal.SIGKILL)
    with scenario.event("a minute later"):
        let_pass(SHORT_DRAIN_S)
    scenario.revocations(drain_s=1)
    assert not scenario.losses, scenario.processes.logs()


class MeshWithUnits(Mesh):
    """A mesh with ACLs, whose proxies run under `rostra connect proxies`."""

    def __init__(self, processes, stack):
        self.units = {}
        self._envoy = processes.directory / "envoy"
        self._token = uuid.uuid4()
        self.install_envoy(find_envoy())
        super().__init__(Selection("single", "builtin", "shared", "explicit", "direct", "current"), processes, stack)

    def install_envoy(self, program):
        self._envoy.unlink(missing_ok=True)
        self._envoy.symlink_to(program)

    def start_unit(self, name):
        data = self._processes.directory / name
        (data / "proxies.sock").unlink(missing_ok=True)
        argv = [*ROSTRA, "connect", "proxies", f"-data-dir={data}", "-bind=127.0.0.1"]
        self.units[name] = self._processes.start(argv, env={"ROSTRA_ENVOY": str(self._envoy)})
        eventually("the unit runs", (data / "proxies.sock").exists, 10)

    def start_agent(self, name, *flags, env=None):
        self.start_unit(name)
        tokens = f'initial_management = "{self._token}", default = "{self._token}"'
        acl = f'-hcl=acl {{ enabled = true, default_policy = "deny", tokens {{ {tokens} }} }}'
        features = "-hcl=proxy { escape_hatches = true }", "-hcl=offline_start { mesh = true }"
        return super().start_agent(name, acl, *features, *flags, env=env)


class Scenario:
    def __init__(self, processes, stack):
        self.processes = processes
        self.stack = stack
        self.results = []
        self.losses = {}
        self.mesh = mesh = MeshWithUnits(processes, stack)
        self._tokens = {}
        self._rpc = stack.enter_context(closing(GrpcEcho(mesh.back.host)))
        self._defaults()
        serve(mesh.back, "rpc", self._rpc)
        serve(mesh.back, "cache", self._echo("cache"), Config={"engine": "envoy"})
        self._intend(batch=ALLOW)
        self.web = self._caller("web")
        self.batch = self._caller("batch")
        self._batch_held = self._hold(self.batch)  # by the first deny, these belong to draining processes
        self.held = [self._hold(self.web)]
        self.calls = Calls(self.web, stack)
        self.calls.start()

    @contextmanager
    def event(self, name, rounds=3):
        """Record what `web` loses during the block and a few rounds of calls after it."""
        began = time.monotonic()
        yield
        now = time.monotonic()
        rounds += self.calls.rounds
        eventually("calls go on", lambda: self.calls.rounds >= rounds, 10)
        eventually("no connection hangs", lambda: all(held.has_progressed(now) for held in self.held), 5)
        with self.calls.paused:
            lost = self.calls.failures.copy()
            self.calls.failures.clear()
        for held in self.held:
            lost += [kind for kind in held.kinds if kind in held.ended]
            held.kinds = [kind for kind in held.kinds if kind not in held.ended]
        self.results.append(f"{name} ({time.monotonic() - began:.0f} s): lost {lost or 0}")
        if lost:
            self.losses[name] = lost

    def edits(self):
        mesh = self.mesh
        with self.event("another service, its intention, agent reloads, Meta and LocalConnectTimeoutMs"):
            serve(mesh.back, "other", self._echo("other"))
            mesh.intend("other", web=DENY)
            self._defaults(Meta={"team": "a"}, LocalConnectTimeoutMs=4000)
            for agent in mesh.agents.values():
                agent.api.done("/v1/agent/reload")
        with self.event("one more caller allowed"):
            self._intend(batch=ALLOW, more=ALLOW)
        with self.event("ConnectTimeoutMs"):
            config = {"Defaults": {"ConnectTimeoutMs": 7000}}
            write(mesh.server, *(entry("service-defaults", name, UpstreamConfig=config) for name in sidecars("web")))
        with self.event("MaxInboundConnections"):
            self._defaults(MaxInboundConnections=9000)

    def reloads(self):
        mesh = self.mesh
        with self.event("reload with an Envoy that cannot start"):
            mesh.install_envoy(shutil.which("false"))
            for unit in mesh.units.values():
                unit.send(signal.SIGHUP)
            eventually("it is reported", lambda: "exit status 1" in mesh.back.api.get("/v1/agent/conditions").text, 5)
        with self.event("Envoy repaired"):
            mesh.install_envoy(find_envoy())
            self.wait_for_envoys(1)
        self.held.append(self._hold(self.web))
        with self.event("another reload"):
            for unit in mesh.units.values():
                unit.send(signal.SIGHUP)
            self.wait_for_envoys(2)

    def wait_for_envoys(self, count):
        units = self.mesh.units.values()
        eventually("they take over", lambda: all(one.log.count("Envoy has taken over") >= count for one in units), 10)

    def moves(self):
        def configure(**config):
            write(self.mesh.server, entry("proxy-defaults", "global", Config=config))

        def have_moved():
            proxies = (one.api.get("/v1/agent/connect/proxies").json() for one in self.mesh.agents.values())
            return all("finishes" in note for of_agent in proxies for one in of_agent for note in one["Handovers"])

        def count():
            log = self.mesh.back.process.log
            return log.count("handed over") + log.count("moved to another Envoy")

        lua = {"Name": "builtin/lua", "Arguments": {"Listener": "inbound", "Script": "function envoy_on_request() end"}}
        for name, edit in {
            "Lua added": lambda: self._defaults(EnvoyExtensions=[lua]),
            "Lua removed": self._defaults,
            "bootstrap setting": lambda: configure(envoy_stats_tags=["team=a"]),
            "engine = builtin": lambda: configure(engine="builtin"),
            "engine = envoy": lambda: configure(engine="envoy", envoy_stats_tags=["team=b"]),
        }.items():
            with self.event(name, rounds=10):
                before = count()
                edit()
                eventually("the sidecars have moved", lambda before=before: count() > before and have_moved(), 30, 0.2)
            self.held.append(self._hold(self.web))

    def restart_agents(self, number):
        with self.event(f"agents restarted after {number.name}"):
            for agent in (self.mesh.front, self.mesh.back):
                agent.process.stop(number)
                self.processes.restart(agent)
                eventually("the agent is back", agent.is_registered, 10)
            self._wait_until_current()

    def rotate_ca(self):
        def leaves():
            proxies = (one.api.get("/v1/agent/connect/proxies").json() for one in self.mesh.agents.values())
            return {(one["ID"], one["LeafValidBefore"]) for of_agent in proxies for one in of_agent}

        with self.event("CA rotation"):
            before = leaves()
            self.mesh.server.api.done("/v1/connect/ca/rotation")
            eventually("every leaf is renewed", lambda: not before & leaves(), 40, 0.5)

    def server_outage(self, for_s):
        with self.event("server outage"), self._without_server():
            let_pass(for_s)

    def kill_calling_proxies(self):
        with self.event("caller's proxies killed"), self._calling_proxies_stopped():
            kill(descendants(self.mesh.units["front"].pid))

    def restart_calling_host(self):
        mesh = self.mesh
        with self._without_server(), self.event("host restarted without a server"), self._calling_proxies_stopped():
            mesh.front.process.stop()
            mesh.units["front"].stop()
            mesh.start_unit("front")
            self.processes.restart(mesh.front)

    @contextmanager
    def _without_server(self):
        pid = self.mesh.server.server_pid()
        freeze(pid)
        try:
            yield
        finally:
            send(pid, signal.SIGCONT)
        eventually("the server is back", self.mesh.front.is_registered, 20)
        self._wait_until_current()

    @contextmanager
    def _calling_proxies_stopped(self):
        """Record how long calls fail after the block, and replace the connections that ended with the proxies."""
        with self.calls.paused:
            yield
            began = time.monotonic()
            eventually("calls succeed again", lambda: not self.calls.round(), 20, 0.1)
            self.results.append(f"calls failed for {time.monotonic() - began:.1f} s after the next event")
        self.held = [self._hold(self.web)]

    def revocations(self, drain_s):
        token = f"/v1/acl/token/{self._tokens['batch']}"
        held = self._batch_held
        for name, revoke in {
            "deny": lambda: self._intend(batch=DENY),
            "allow deleted": self._intend,
            "OpenConnections": lambda: self._intend(batch=DENY | {"OpenConnections": f"{drain_s}s"}),
            "token deleted": lambda: self.mesh.server.api.request("DELETE", token).json(),
        }.items():
            with self.event(name):
                self._intend(batch=ALLOW)
                self._revoke(name, revoke, held or self._hold(self.batch), drain_s if name == "OpenConnections" else 0)
            held = None

    def second_destination(self):
        """Add a host with further instances, and stop its parts. The held connections stay at the first host."""
        mesh = self.mesh
        with self.event("instances added"):
            spare = mesh.start_agent("spare", f"-retry-join={mesh.server.host}:{mesh.server.ports.serf}")
            eventually("it has joined", spare.is_registered, 10)
            spare.api.done("/v1/agent/maintenance?enable=true")
            apps = {"db": EchoServer(spare.host, "db"), "api": App(spare.host, "api")}
            for name in PROTOCOLS:
                app = self._rpc if name == "rpc" else apps.get(name, apps["db"])
                config = {"engine": "envoy"} if name == "cache" else {}
                serve(spare, name, SimpleNamespace(name=name, host=app.host, port=app.port), Config=config)
            self._wait_until_current()
            spare.api.done("/v1/agent/maintenance?enable=false")
            eventually("it gets calls", lambda: apps["db"].accepted > 5 and apps["api"].seen, 10)
        with self.event("maintenance mode"):
            spare.api.done("/v1/agent/maintenance?enable=true")
            eventually("it is out", lambda: len(mesh.front.api.passing("db-sidecar-proxy")) == 1)
        with self.event("end of maintenance mode"):
            apps["api"].seen.clear()
            spare.api.done("/v1/agent/maintenance?enable=false")
            eventually("it gets calls", lambda: apps["api"].seen, 10)
        with self.event("applications stopped without maintenance mode", rounds=20), self.calls.paused:
            for app in apps.values():
                app.close()
        with self.event("destination's proxies killed", rounds=20), self.calls.paused:
            kill(descendants(mesh.units["spare"].pid))

    def _revoke(self, name, revoke, held, drain_s):
        assert not held.ended
        began = time.monotonic()
        revoke()
        eventually(f"{name} closes all connections", lambda: len(held.ended) == len(held.kinds), 3 + drain_s)
        self.results.append(f"{name}: " + "; ".join(f"{kind} {held.ended[kind] - began:.1f} s" for kind in held.kinds))
        assert min(held.ended.values()) >= began + drain_s
        calls = Calls(self.batch, self.stack)
        eventually("new calls are refused", lambda: len(calls.round()) == len(calls.kinds), 1)

    def _wait_until_current(self):
        def are_current():
            for agent in self.mesh.agents.values():
                for one in agent.api.get("/v1/agent/connect/proxies").json():
                    if one["TokenProblem"]:
                        continue
                    assert not one["Problems"]
                    assert one["LeafValidBefore"]
                    assert "envoy" not in one["Engines"] or one["Envoy"]["Current"]
            return True

        eventually("the proxies are current", are_current, 10, 0.1)

    def _hold(self, caller):
        def succeed():
            assert calls.round() == []
            return True

        with ExitStack() as stack:
            calls = Calls(caller, stack)
            eventually(f"{caller.name} reaches all services", succeed, 10, 0.1)
        held = Held(caller, self.stack)
        eventually("the streams are open", lambda: held.has_progressed(0))
        return held

    def _echo(self, name):
        return SimpleNamespace(name=name, host=self.mesh.db.host, port=self.mesh.db.port)

    def _defaults(self, **fields):
        entries = (entry("service-defaults", name, Protocol=protocol, **fields) for name, protocol in PROTOCOLS.items())
        write(self.mesh.server, *entries)

    def _intend(self, **rules):
        sources = [{"Name": one, **rule} for name, rule in (rules | {"web": ALLOW}).items() for one in sidecars(name)]
        write(self.mesh.server, *(entry("service-intentions", name, Sources=sources) for name in PROTOCOLS))

    def _caller(self, name):
        front = self.mesh.front
        identities = [{"ServiceName": one} for one in sidecars(name)]
        token = front.api.put("/v1/acl/token", {"ServiceIdentities": identities}).json()
        self._tokens[name] = token["AccessorID"]
        ports = {service: free_port(front.host) for service in PROTOCOLS}
        for one, (services, config) in sidecars(name).items():
            upstreams = [
                {"DestinationName": service, "LocalBindAddress": front.host, "LocalBindPort": ports[service]}
                for service in services
            ]
            sidecar = {"Port": free_port(front.host), "Checks": [], "Proxy": {"Upstreams": upstreams, "Config": config}}
            service = {"Name": one, "Connect": {"SidecarService": sidecar}}
            front.api.done(f"/v1/agent/service/register?token={token['SecretID']}", service)
        return Caller(front, name, "", {service: (front.host, port) for service, port in ports.items()})


def let_pass(duration_s):
    until = time.monotonic() + duration_s
    eventually("the time has passed", lambda: time.monotonic() > until, duration_s + 2, 1)


def kill(pids):
    for pid in pids:
        send(pid, signal.SIGKILL)
    eventually("they are gone", lambda: gone(pids))


def sidecars(name):
    """Return the upstreams and settings of a caller's two sidecars. The second one uses Envoy for TCP."""
    return {name: (("db", "api", "rpc"), {}), f"{name}-envoy": (("cache",), {"engine": "envoy"})}
