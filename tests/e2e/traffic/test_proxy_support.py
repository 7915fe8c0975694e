"""With real proxies, a setting is applied, refused or reported."""

import json
import socket
from contextlib import closing, suppress

import pytest

from rostra.agent.config import tolerated
from rostra.connect_proxy.snapshot import port_server_name
from tests.support.mesh_entries import entry
from tests.support.processes import EchoServer, Processes, eventually, free_port
from tests.support.traffic import ONE_THREAD, caller, heard, mesh_client, needs_envoy, serve, status, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]


@pytest.fixture(scope="module")
def agent(module_processes: Processes):
    found = module_processes.server("s1", ONE_THREAD, "-hcl=proxy { escape_hatches = true }")
    eventually("the agent is ready", found.is_registered, 30)
    return found


@pytest.fixture
def db(agent):
    with closing(EchoServer(agent.host, "db")) as app:
        app.name = "db"
        yield app
    for service in agent.api.get("/v1/agent/services").json():
        agent.api.done(f"/v1/agent/service/deregister/{service}")
    write(agent, only=True)


def is_limited_to_one(at) -> bool:
    with socket.create_connection(at, 20) as first:
        return first.recv(2) == b"db" and heard(at) == b""


def test_escape_hatch_moves_a_tcp_listener_to_envoy(agent, db):
    host = agent.host
    port = free_port(host)
    relay = {"@type": "type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy"}
    relay |= {"stat_prefix": "own", "cluster": "local_app"}
    listener = {
        "address": {"socket_address": {"address": host, "port_value": port}},
        "filter_chains": [{"filters": [{"name": "relay", "typed_config": relay}]}],
    }
    serve(agent, "db", db, Config={"Envoy_Public_Listener_JSON": json.dumps(listener)})
    eventually("the custom listener serves", lambda: greeting(agent, (host, port), "db") == b"db")
    assert status(agent, "db")["Engines"] == ["envoy"]


def greeting(agent, at, server_name) -> bytes:
    context = mesh_client(agent, "web")
    with suppress(OSError), context.wrap_socket(socket.create_connection(at, 20), server_hostname=server_name) as tls:
        return tls.recv(2)
    return b""


@pytest.mark.parametrize("engine", ["builtin", "envoy"])
def test_require_sni_applies_in_any_letter_case(agent, db, engine):
    permissive = entry("service-defaults", "db", MutualTLSMode="permissive", Mode="transparent")
    write(agent, permissive, entry("mesh", "mesh", AllowEnablingPermissiveMutualTLS=True))
    at = serve(
        agent,
        "db",
        db,
        Config={"engine": engine, "Require_SNI": True},
        LocalServicePorts=[{"Name": "main", "Port": db.port, "Default": True}],
        TransparentProxy={"OutboundListenerPort": free_port("127.0.0.1")},
    )
    eventually("a caller with a server name is served", lambda: greeting(agent, at, "db") == b"db", 30)
    assert greeting(agent, at, None) == b""
    assert [greeting(agent, at, port_server_name(name)) for name in ("main", "other")] == [b"db", b""]


def test_upstream_defaults_apply_to_a_prepared_query(agent, db):
    serve(agent, "db", db)
    agent.api.request("POST", "/v1/query", {"Name": "near", "Service": {"Service": "db", "Connect": True}})
    write(agent, entry("service-defaults", "web", UpstreamConfig={"Defaults": {"Limits": {"MaxConnections": 1}}}))
    port = free_port(agent.host)
    upstream = {"DestinationType": "prepared_query", "DestinationName": "near"}
    upstream |= {"LocalBindAddress": agent.host, "LocalBindPort": port}
    sidecar = {"Port": free_port(agent.host), "Proxy": {"Upstreams": [upstream]}}
    agent.api.done("/v1/agent/service/register", {"Name": "web", "Connect": {"SidecarService": sidecar}})
    eventually("a second connection is closed", lambda: is_limited_to_one((agent.host, port)))


def test_terminating_gateway_applies_the_limit_of_its_service(agent, db):
    gateway = entry("terminating-gateway", "exit", Services=[{"Name": "db"}])
    write(agent, gateway, entry("service-defaults", "db", MaxInboundConnections=1))
    agent.api.done("/v1/agent/service/register", {"Name": "db", "Address": db.host, "Port": db.port})
    agent.api.done(
        "/v1/agent/service/register", {"Name": "exit", "Kind": gateway["Kind"], "Port": free_port(agent.host)}
    )
    (at,) = caller(agent, "web", "db")
    eventually("a second connection is closed", lambda: is_limited_to_one(at))


def test_writes_warn_or_are_refused(agent, db):
    def warnings(written) -> str:
        return agent.api.put("/v1/config", written).headers["X-Rostra-Warnings"]

    limited = entry("service-defaults", "later", RateLimits={"InstanceLevel": {"RequestsPerSecond": 1}})
    assert "uses tcp" in warnings(limited)
    assert "db uses tcp" in agent.api.put("/v1/config", limited | {"Name": "db", "Protocol": "tcp"}).text
    exported = [{"Name": "db", "Consumers": [{"Peer": "wset"}]}]
    assert "matches nobody" in warnings(entry("exported-services", "default", Services=exported))
    sources = [{"Name": "web", "Peer": "wset", "Action": "deny"}]
    assert "matches nobody" in warnings(entry("service-intentions", "db", Sources=sources))
    gateway = {"Name": "in", "Kind": "api-gateway", "Proxy": {"Config": {"max_inbound_connections": 1}}}
    assert "has no effect" in agent.api.put("/v1/agent/service/register", gateway).headers["X-Rostra-Warnings"]
    write(agent, entry("proxy-defaults", "global", Config={"Protocol": "http"}))
    assert agent.api.get("/v1/discovery-chain/db").json()["Chain"]["Protocol"] == "http"


@pytest.mark.long
def test_stored_field_fails_diagnostics_and_traffic_flows(processes: Processes):
    stored = entry("service-defaults", "db", EnvoyExtensions=[{"Name": "builtin/wasm", "Required": True}])
    file = processes.directory / "entries.json"
    file.write_text("{}")
    agent = processes.server("s1", f"-config-file={file}")
    eventually("the agent is ready", agent.is_registered, 30)
    assert b"is refused" in agent.api.put("/v1/config", stored).body
    agent.process.stop()
    file.write_text(json.dumps({"config_entries": {"bootstrap": [stored]}}))
    (agent.data_dir / tolerated.FILE_NAME).unlink()  # as after an upgrade
    agent = processes.restart(agent)
    eventually("the entry is stored", lambda: agent.api.get("/v1/config/service-defaults/db").status == 200, 30)
    assert "EnvoyExtensions[0]" in agent.process.log
    with closing(EchoServer(agent.host, "db")) as app:
        app.name = "db"
        at = serve(agent, "db", app)
        eventually("db is served", lambda: greeting(agent, at, "db") == b"db", 30)
        shown = agent.rostra("proxy", "status")
        findings = json.loads(agent.rostra("doctor", "-format=json").out)["Findings"]
    assert shown.status == 2
    assert "EnvoyExtensions[0]: it has no effect in the built-in proxy of db" in shown.out
    assert {"envoy", "config-entries"} <= {one["Name"] for one in findings if one["Status"] == "fault"}
