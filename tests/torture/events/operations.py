"""Operators' actions: restarts, reloads, an upgrade, a restore, a rotation and a deployment."""

import json
import signal
import time

from rostra.server.ca.rotation import ROOTS_MAX
from tests.support.processes import eventually
from tests.torture.events.injection import ANY_HOST, ANY_SERVER, LEADER, Injection, kind
from tests.torture.fleet import CLIENTS, OPERATOR_S, FleetHost
from tests.torture.reach import Part
from tests.torture.units import Unit

UPGRADE = "rolling upgrade"


@kind("restart of the agent", ANY_HOST, (3, 3), weight=3)
def restart_agent(event: Injection) -> None:
    with event.turn("units"):
        event.touch(Part.AGENT)
        _restart(event, event.host.agent, signal.SIGUSR2)


@kind("restart of the server", ANY_SERVER, (4, 4), weight=2)
def restart_server(event: Injection) -> None:
    with event.turn("units"):
        event.touch(Part.SERVER)
        _restart(event, event.host.companion, signal.SIGTERM)


@kind("reload", (LEADER,), (8, 8), weight=5)
def reload(event: Injection) -> None:
    """Reload the agent and the proxies of every client. It touches nothing."""
    for host in event.rng.sample(event.fleet.clients, len(CLIENTS)):
        with event.turn("units", host):
            eventually(f"{host.name} reloads", lambda host=host: host.put("/v1/agent/reload") is None, OPERATOR_S)
            _reload_proxies(event, host)


@kind(UPGRADE, (LEADER,), (40, 40))
def upgrade(event: Injection) -> None:
    """Upgrade from the last release, which the fleet of such a round runs at first. One host is touched at a time."""
    fleet = event.fleet
    reach = event.stage.workloads.reach
    for host in (fleet.secondary, *event.rng.sample(list(fleet.hosts.values()), len(fleet.hosts))):
        parts = Part.AGENT | Part.SERVER if host.is_server else Part.AGENT
        with event.turn("units", host):
            previous_version = _version(host)
            reach.touch(host.name, parts)
            host.install("")
            if host.is_server:
                _restart(event, host.companion, signal.SIGTERM)
            _restart(event, host.agent, signal.SIGUSR2)
            if not host.is_server:
                _reload_proxies(event, host)
        event.prove(f"{host.name} runs this version", lambda h=host, v=previous_version: _version(h) != v)
        restarted = time.monotonic()
        eventually("all servers are healthy", fleet.assert_three_healthy_voters, OPERATOR_S, every_s=0.5)
        eventually("all workloads succeed", lambda t=restarted: not event.stage.workloads.problems(t), OPERATOR_S)
        reach.release(host.name, parts)


@kind("restore", (LEADER,), (8, 8), weight=2)
def restore(event: Injection) -> None:
    """Save a snapshot, make a mistake, and undo it with a restore. It touches nothing."""
    fleet = event.fleet
    path = fleet.directory / "backup.snap"
    mistake = f"/v1/kv/mistakes/{event.rng.getrandbits(32)}"
    with event.entries_turn(), event.stage.workloads.without_writes():
        fleet.operate("snapshot", "save", str(path))
        fleet.write("PUT", mistake)
        time.sleep(event.rng.uniform(0, event.for_s))
        fleet.operate("snapshot", "restore", "-keep=acl,ca", "-force", str(path))
        event.prove("the mistake is undone", lambda: event.host.ask("GET", mistake).status == 404)


@kind("root rotation", (LEADER,), (8, 8), weight=2)
def rotate_root(event: Injection) -> None:
    """Rotate the root of the mesh CA. The rotation waits for hosts that are down. It touches nothing."""
    roots_path = "/v1/connect/ca/roots"
    # `rostra init` creates the CA with the default lifetime of leaves, so a fleet's previous roots stay for days.
    event.prove("the CA has room for another root", lambda: len(event.fleet.read(roots_path)["Roots"]) < ROOTS_MAX)
    previous = event.fleet.read(roots_path)["ActiveRootID"]
    event.fleet.operate("connect", "ca", "rotate", "-detach")
    eventually("the new root signs", lambda: event.fleet.read(roots_path)["ActiveRootID"] != previous, OPERATOR_S, 0.5)


@kind("redeployment", CLIENTS, (8, 8), weight=2)
def redeploy(event: Injection) -> str:
    """Replace an instance by a new one. A caller that is cut off from the servers cannot learn of the new one."""
    with event.turn("services"):
        event.stage.workloads.reach.redeploy(event.host.name)
        return event.stage.applications.redeploy(event.host)


def _restart(event: Injection, unit: Unit, number: int) -> None:
    pid = unit.pid
    unit.stop(number)
    unit.start()
    event.prove(f"{unit.name} is replaced", lambda: unit.pid not in (0, pid))


def _reload_proxies(event: Injection, host: FleetHost) -> None:
    before = set(event.prove("the proxies run", lambda: host.companion.ready.is_set() and host.companion.tree()))
    host.companion.send(signal.SIGHUP)
    event.prove(f"{host.name} starts new proxies", lambda: set(host.companion.tree()) - before)


def _version(host: FleetHost) -> str:
    return json.dumps(eventually("the agent responds", lambda: host.get("/v1/agent/version"), OPERATOR_S, 0.5))
