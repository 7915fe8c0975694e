"""Calls to a federated datacenter and to a peer, from the built-in proxy and from Envoy, with real agents."""

import http.client
import json
import signal
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Any, NamedTuple

import pytest

from tests.support.mesh_entries import entry
from tests.support.processes import Agent, Processes, command_line, eventually, free_port, send
from tests.support.traffic import ONE_THREAD, App, At, ask, calling, needs_envoy, serve, status, who, write

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]

SITES = ("dc1", "dc2", "eu")
#: Envoy carries `web`, and the built-in proxy `db`.
SERVICES = ("web", "db")


class World(NamedTuple):
    agents: dict[str, Agent]
    apps: dict[str, App]  # by name, such as `web-dc2`


@pytest.fixture(scope="module")
def world(module_processes: Processes) -> Iterator[World]:
    """dc1 is federated with dc2, and peered with `eu`, whose datacenter is also called dc1."""
    dc1 = module_processes.server("s1", "-datacenter=dc1", ONE_THREAD, wait=False)
    eu = module_processes.server("s3", "-datacenter=dc1", ONE_THREAD, wait=False)
    join = f"-retry-join-wan={dc1.host}:{dc1.ports.server}"
    dc2 = module_processes.server("s2", "-datacenter=dc2", ONE_THREAD, join, "-retry-interval-wan=1s", wait=False)
    agents = {"dc1": dc1, "dc2": dc2, "eu": eu}
    eventually("the servers are ready", lambda: all(one.is_registered() for one in agents.values()), 60)
    token = eventually("a token", lambda: eu.api.request("POST", "/v1/peering/token", {"PeerName": "us"}).json())
    assert dc1.api.request("POST", "/v1/peering/establish", {"PeerName": "eu"} | token, timeout_s=60).status == 200
    exports = [{"Name": name, "Consumers": [{"Peer": "us"}]} for name in SERVICES]
    write(eu, entry("exported-services", "default", Services=exports))
    apps = {f"{name}-{site}": App(agents[site].host, f"{name}-{site}") for name in SERVICES for site in SITES}
    for site, agent in agents.items():
        write(agent, entry("service-defaults", "web", Protocol="http"))
        for name in SERVICES:
            serve(agent, name, apps[f"{name}-{site}"])
    for name in SERVICES:
        write(eu, entry("service-intentions", name, Sources=[{"Name": "*", "Peer": "us", "Action": "allow"}]))
    yield World(agents, apps)
    for app in apps.values():
        app.close()


def call(agent: Agent, caller: str, *upstreams: Any, **config: Any) -> tuple[list[At], list[str]]:
    """Register a caller. Return where it reaches each upstream, and the warnings of the registration."""
    bound = [one | {"LocalBindAddress": agent.host, "LocalBindPort": free_port(agent.host)} for one in upstreams]
    sidecar = {"Port": free_port(agent.host), "Checks": [], "Proxy": {"Upstreams": bound, "Config": config}}
    answer = agent.api.put("/v1/agent/service/register", {"Name": caller, "Connect": {"SidecarService": sidecar}})
    assert answer.status == 200, answer.text
    return [(agent.host, one["LocalBindPort"]) for one in bound], json.loads(
        answer.headers["X-Rostra-Warnings"] or "[]"
    )


def comes_from(at: At, app: str) -> None:
    def look() -> bool:
        assert who(ask(at)) == app
        return True

    eventually(f"{app} responds", look, 40, 0.1)


@pytest.mark.smoke
def test_upstreams_reach_the_site_that_they_name(world: World) -> None:
    places = {"dc1": {}, "dc2": {"Datacenter": "dc2"}, "eu": {"DestinationPeer": "eu"}}
    wanted = {f"{name}-{site}": {"DestinationName": name} | places[site] for name in SERVICES for site in SITES}
    ats, _ = call(world.agents["dc1"], "named", *wanted.values())
    for at, app in zip(ats, wanted, strict=True):
        comes_from(at, app)
    assert "x-envoy-upstream-service-time" in ask(ats[2]).headers, "the protocol comes from the peer's entries"


@pytest.mark.parametrize("engine", ["builtin", "envoy"])
def test_local_deny_stops_calls_that_leave_the_site(world: World, engine: str) -> None:
    dc1 = world.agents["dc1"]
    name = f"blocked-{engine}"
    places = {"dc2": {"Datacenter": "dc2"}, "eu": {"DestinationPeer": "eu"}}
    wanted = {f"{one}-{site}": {"DestinationName": one} | places[site] for one in SERVICES for site in places}
    ats, _ = call(dc1, name, *wanted.values(), engine=engine)
    at = dict(zip(wanted, ats, strict=True))

    def passes(where) -> bool:
        with suppress(ConnectionError):
            return ask(where).status == 200
        return False

    eventually("all respond", lambda: all(map(passes, ats)), 40)
    with closing(http.client.HTTPConnection(*at["db-dc2"], timeout=60)) as opened:
        assert passes(opened)
        dc1.said("link", "block", name, "db")
        eventually("db is blocked", lambda: not passes(at["db-dc2"]) and not passes(at["db-eu"]))
        assert engine == "envoy" or not passes(opened)  # Envoy drains it for a minute
    assert passes(at["web-dc2"])
    checked = dc1.rostra("mesh", "check", name, "db")
    assert checked.status == 2, checked.out
    assert "link unblock" in checked.out, checked.out
    dc1.said("link", "block", name, "*")
    eventually("all are blocked", lambda: not any(map(passes, ats)))
    for destination in ("db", "*"):
        dc1.said("link", "unblock", name, destination)
    eventually("all respond again", lambda: all(map(passes, ats)), 40)


def test_unknown_site_and_unexported_service_are_accepted_with_a_reason(world: World) -> None:
    dc1 = world.agents["dc1"]
    upstreams = {"DestinationName": "web", "Datacenter": "dc9"}, {"DestinationName": "vault", "DestinationPeer": "eu"}
    ats, warnings = call(dc1, "lost", *upstreams)
    assert "dc9" in warnings[0]
    assert "eu" in warnings[1]

    def is_explained() -> bool:
        problems = " ".join(status(dc1, "lost")["Problems"])
        return "no accepted link to dc9" in problems and "eu does not export vault" in problems

    eventually("the status has both reasons", is_explained, 30)
    assert eventually("Envoy listens", lambda: ask(ats[0]).status, 30) == 503


def test_nearest_sites_take_over_without_a_health_check(world: World) -> None:
    dc1 = world.agents["dc1"]
    write(dc1, *(entry("service-resolver", name, Failover={"*": {"NearestSites": True}}) for name in SERVICES))
    (web, db), _ = call(dc1, "anywhere", *({"DestinationName": name} for name in SERVICES))
    comes_from(web, "web-dc1")
    comes_from(db, "db-dc1")
    with calling(web, method="POST") as responses:
        eventually("the local instance responds", lambda: responses["web-dc1"])
        world.apps["web-dc1"].close()
        eventually("another site responds", lambda: responses["web-dc2"] + responses["web-eu"] > 20, 30)
    assert sum(count for name, count in responses.items() if name not in world.apps) <= 1, responses  # one in flight
    world.apps["web-dc1"].start()
    for state in ("fail", "pass"):
        for name in SERVICES:
            dc1.api.done(f"/v1/agent/check/{state}/{name}-dc1")
        eventually("db has moved", lambda: (who(ask(db)) == "db-dc1") == (state == "pass"), 30)  # noqa: B023
    comes_from(web, "web-dc1")


@pytest.mark.long
def test_calls_pass_through_gateways_and_survive_the_loss_of_one(world: World) -> None:
    for agent in world.agents.values():
        for name in ("gateway-a", "gateway-b"):
            gateway = {"Kind": "mesh-gateway", "Name": name, "Address": agent.host, "Port": free_port(agent.host)}
            agent.api.done("/v1/agent/service/register", gateway)
    wanted = {
        f"{name}-{site}": {"DestinationName": name} | place
        for name in SERVICES
        for site, place in (("dc2", {"Datacenter": "dc2"}), ("eu", {"DestinationPeer": "eu"}))
    }
    reached: list[tuple[At, str]] = []
    for mode, config in (("remote", {}), ("local", {}), ("remote", {"engine": "envoy"})):
        upstreams = (one | {"MeshGateway": {"Mode": mode}} for one in wanted.values())
        reached += zip(call(world.agents["dc1"], f"{mode}-{len(config)}", *upstreams, **config)[0], wanted, strict=True)
    for at, app in reached:
        comes_from(at, app)
    for agent in world.agents.values():
        (pid,) = (pid for pid in agent.process.tree() if "gateway-a" in command_line(pid))
        send(pid, signal.SIGKILL)
    assert [who(ask(at)) for at, _ in reached * 4] == [app for _, app in reached * 4]
