"""A real Zipkin draws the graph of `mesh edges`, also if it runs in the mesh, and its outage is reported."""

import json
import secrets
import time
from contextlib import closing, suppress

import pytest

from tests.programs.isolation import HOST
from tests.programs.site import WAIT_S
from tests.support import maven
from tests.support.mesh_entries import all_http, entry
from tests.support.processes import eventually, free_port
from tests.support.traffic import App, ask, needs_envoy

pytestmark = [pytest.mark.programs, pytest.mark.long, needs_envoy]

#: The upstreams of web, and the status that each gives. None is a closed connection.
UPSTREAMS = {"api": 200, "db": 200, "billing": 200, "ldap": 200, "gone": 503, "till": 503, "vault": None}
TCP = ("db", "ldap", "vault", "zipkin-tcp")
EXTERNAL = ("billing", "ldap")
DENYING = ("till", "vault")
EDGES = {("edge", "api"), ("edge", "ldap"), *(("web", name) for name in UPSTREAMS)}


@pytest.fixture(scope="session")
def jar():
    if reason := maven.missing_tools():
        pytest.skip(reason)
    return maven.download("io.zipkin:zipkin-server:3.6.1:jar:exec")


@pytest.fixture(scope="module")
def zipkin(jar, site):
    at = ("127.0.0.1", free_port("127.0.0.1"))
    flags = [f"--armeria.ports[0].{one}" for one in (f"ip={at[0]}", f"port={at[1]}", "protocols[0]=http")]
    site.start(["java", *maven.JVM_OPTIONS, "-jar", jar, *flags])
    eventually("Zipkin responds", lambda: ask(at, "/health").status == 200, 2 * WAIT_S, 0.5)
    return at


@pytest.fixture(scope="module")
def calls(site, zipkin):
    """Call each upstream of web, and the ingress gateway. Return the upstreams' addresses."""
    export_to(site, zipkin)
    site.apply(all_http(), *(entry("service-defaults", name, Protocol="tcp") for name in TCP))
    with closing(App("127.0.0.1", "app")) as app:
        for name in ("api", "db", *DENYING):
            site.add_to_mesh(name, app.port)
        listeners = add_gateways(site, app)
        to = dict(zip(UPSTREAMS, site.add_to_mesh("web", 0, *UPSTREAMS)))
        for name in DENYING:
            site.intention("web", name, "deny")
        eventually("the gateway works", lambda: set(map(status, listeners)) == {200}, WAIT_S, 0.5)
        eventually("the upstreams work", lambda: {name: status(to[name]) for name in to} == UPSTREAMS, WAIT_S, 0.5)
        yield to


def add_gateways(site, app):
    """Return the ingress gateway's addresses. Its call to ldap is TCP with Envoy at both ends."""
    tcp = {"Port": free_port(HOST), "Protocol": "tcp", "Services": [{"Name": "ldap"}]}
    http = {"Port": free_port(HOST), "Protocol": "http", "Services": [{"Name": "api", "Hosts": ["*"]}]}
    site.apply(
        entry("ingress-gateway", "edge", Listeners=[http, tcp]),
        entry("terminating-gateway", "exit", Services=[{"Name": name} for name in EXTERNAL]),
    )
    for name in EXTERNAL:
        service = {"Service": name, "Port": app.port}
        site.api.put("catalog/register", {"Node": "outside", "Address": app.host, "Service": service})
    for name in ("api", "ldap"):
        site.intention("edge", name, "allow")
    site.api.put("agent/service/register", {"Name": "edge", "Kind": "ingress-gateway"})
    site.api.put("agent/service/register", {"Name": "exit", "Kind": "terminating-gateway", "Port": free_port(HOST)})
    return [(HOST, listener["Port"]) for listener in (http, tcp)]


def status(at):
    with suppress(ConnectionResetError, BrokenPipeError):
        return ask(at).status
    return None


def export_to(site, at):
    backend = {"Zipkin": "http://{}:{}".format(*at)}
    site.apply(entry("telemetry", "global", Backend=backend, Tracing={"Enabled": True, "Sampling": 100}))


def links(zipkin):
    found = ask(zipkin, f"/api/v2/dependencies?endTs={time.time_ns() // 10**6}").json()
    return {(link["parent"], link["child"]): link.get("errorCount", 0) for link in found}


def await_export(zipkin, at):
    trace = secrets.token_hex(16)

    def has_arrived():
        ask(at, traceparent=f"00-{trace}-{'1' * 16}-01")
        return ask(zipkin, f"/api/v2/trace/{trace}").status == 200

    eventually("Zipkin has a new trace", has_arrived, WAIT_S, 0.3)


def test_dependency_graph_has_the_edges_of_the_mesh(site, zipkin, calls):
    def are_equal():
        edges = json.loads(site.rostra("mesh", "edges", "-format=json").out)
        unrouted = {("edge", "(unknown)")}  # a call while the gateway was starting
        assert {(one["Source"], one["Destination"]) for one in edges["Flows"]} - unrouted == EDGES
        assert set(links(zipkin)) == EDGES
        return True

    eventually("the graphs are equal", are_equal, WAIT_S, 1)
    eventually("failures are marked", lambda: all(links(zipkin)["web", name] for name in ("gone", *DENYING)))
    assert set(ask(zipkin, "/api/v2/remoteServices?serviceName=web").json()) == set(UPSTREAMS)


@pytest.mark.parametrize("name", ["zipkin-http", "zipkin-tcp"])
def test_exports_through_the_mesh_are_not_traced_and_an_outage_is_reported(site, zipkin, calls, name):
    def is_reported():
        ask(calls["api"])
        return "cannot be delivered" in str(site.api.get("agent/conditions"))

    export_to(site, *site.add_to_mesh(f"to-{name}", 0, name))
    eventually("exports fail, because the service has no instance", is_reported, WAIT_S, 0.3)
    eventually("the check fails", lambda: "FAIL  traces: spans cannot" in site.rostra("mesh", "check", "api").out)
    assert "Restore the collector" in site.rostra("doctor").out
    site.add_to_mesh(name, zipkin[1])
    for _ in range(3):  # the span of one export would arrive with the next
        await_export(zipkin, calls["api"])
    assert not is_reported()
    assert not [one for one in ask(zipkin, "/api/v2/services").json() if name in one]
