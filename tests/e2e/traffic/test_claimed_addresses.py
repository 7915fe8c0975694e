"""Nothing at a gateway sees the destination that an unlisted peer claims in a PROXY header."""

import http.client
import socket
from contextlib import closing, suppress
from types import SimpleNamespace

import pytest

from tests.support.mesh_entries import entry
from tests.support.processes import eventually, free_port
from tests.support.traffic import ONE_THREAD, App, ask, needs_envoy, serve, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]
BALANCER = "127.0.0.8"
OTHER = "127.0.0.9"
SCRIPT = """
function envoy_on_request(handle)
  handle:headers():add("x-script", handle:streamInfo():downstreamLocalAddress())
end
"""


@pytest.fixture(scope="module")
def site(module_processes):
    agent = module_processes.dev("site", ONE_THREAD, "-hcl=proxy { escape_hatches = true }")
    at = agent.host, free_port(agent.host)
    changes = {"Headers": [{"Set": {"x-route": "%DOWNSTREAM_LOCAL_ADDRESS%"}}]}
    write(
        agent,
        entry("service-defaults", "api", Protocol="http"),
        entry("api-gateway", "edge", Listeners=[{"Name": "http", "Port": at[1], "Protocol": "http"}]),
        entry(
            "http-route", "all", Parents=[{"Name": "edge"}], Rules=[{"Filters": changes, "Services": [{"Name": "api"}]}]
        ),
    )
    config = {"envoy_gateway_proxy_protocol_sources": [BALANCER]}
    agent.api.done("/v1/agent/service/register", {"Name": "edge", "Kind": "api-gateway", "Proxy": {"Config": config}})
    with closing(App(agent.host, "api")) as app:
        serve(agent, "api", app)
        eventually("the gateway serves", lambda: ask(at).status == 200, 30)
        yield SimpleNamespace(agent=agent, at=at)


def claiming(at, peer):
    connection = socket.create_connection(at, 60, (peer, 0))
    connection.sendall(f"PROXY TCP4 {peer} 192.0.2.99 4999 443\r\n".encode())
    return connection


def response_to(connection):
    """Return the response to a request, or None if the gateway closes the connection."""
    with closing(http.client.HTTPConnection("edge")) as client, suppress(ConnectionError):
        client.sock = connection
        return ask(client)
    return None


def extend(site, name, **arguments):
    extension = {"Name": name, "Required": True, "Arguments": {"ProxyType": "api-gateway", **arguments}}
    write(site.agent, entry("service-defaults", "edge", EnvoyExtensions=[extension]))


def test_scripts_and_header_changes_see_the_destination_that_only_a_listed_peer_claims(site):
    def seen(peer):
        headers = response_to(claiming(site.at, peer)).json()["headers"]
        return headers["x-script"] + headers["x-route"]

    extend(site, "builtin/lua", Listener="inbound", Script=SCRIPT)
    eventually("the script runs", lambda: "x-script" in ask(site.at).json()["headers"], 30)
    assert seen(BALANCER) == ["192.0.2.99:443"] * 2
    assert seen(OTHER) == ["{}:{}".format(*site.at)] * 2


def test_grpc_authorization_server_is_not_asked_about_a_destination_that_an_unlisted_peer_claims(site):
    target = {"Target": {"URI": f"127.0.0.1:{free_port('127.0.0.1')}"}}
    extend(site, "builtin/ext-authz", Config={"GrpcService": target})
    eventually("the server is asked", lambda: "ext_authz" in (ask(site.at).headers["x-rostra-reason"] or ""), 30)
    assert "ext_authz" in response_to(claiming(site.at, BALANCER)).headers["x-rostra-reason"]
    assert response_to(claiming(site.at, OTHER)) is None
