"""Envoys on three hosts while processes end and certificates change, and Envoys that are started by hand."""

import base64
import json
import os
import re
import signal
import socket
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest
from h2.connection import H2Connection

from rostra.agent.proxies.envoy.ads import HELLO_S, STREAMS_MAX, UNAUTHENTICATED_MAX
from rostra.agent.proxies.envoy.monitoring.sidecar_health import OUTDATED_PART
from rostra.agent.proxies.xds.bootstrap import DELIVERS_BYTES
from rostra.agent.proxies.xds.program import find_envoy
from rostra.agent.proxies.xds.shapes import address, tcp_proxy
from rostra.agent.proxies.xds.upstreams.clusters import assignment
from rostra.connect_proxy.snapshot import Endpoint
from tests.support.hosts.tls import tls
from tests.support.mesh_entries import all_http, entry, intentions
from tests.support.processes import (
    ROSTRA,
    Agent,
    Ports,
    Process,
    Processes,
    command_line,
    eventually,
    free_port,
    freeze,
    gone,
    new_host,
    run,
    send,
)
from tests.support.sandbox import has_core_dumps_disabled
from tests.support.traffic import (
    App,
    At,
    ask,
    caller,
    calling,
    counted,
    envoys_below,
    example,
    mesh_client,
    needs_envoy,
    over_tls,
    reaches,
    serve,
    status,
    write,
)

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]


@dataclass
class Fleet:
    """web, on `here`, calls api on `near` (v1, in its zone) and on `far` (v2, the server). Proxies have units."""

    agents: dict[str, Agent]
    units: dict[str, Process]
    web: At

    def envoys(self, host: str) -> list[int]:
        return envoys_below(self.units[host].pid)


@pytest.fixture(scope="module")
def running(module_processes: Processes) -> Iterator[Fleet]:
    processes = module_processes
    agents = {}
    units = {}
    hosts = {name: new_host() for name in ("far", "near", "here")}
    ports = Ports.free(hosts["far"])
    secret = base64.b64encode(os.urandom(32)).decode()
    for name, host in hosts.items():
        data = processes.directory / name
        units[name] = processes.start([*ROSTRA, "connect", "proxies", f"-data-dir={data}", f"-bind={host}"])
        eventually("the unit runs", (data / "proxies.lock").exists)
        role = ["-server", "-bootstrap"] if name == "far" else [f"-retry-join={hosts['far']}", "-node-meta=zone:a"]
        agents[name] = processes.agent(
            name, *role, f"-encrypt={secret}", "-retry-interval=1s", host=host, ports=ports, data_dir=data
        )
    for agent in agents.values():
        eventually("it has joined", agent.is_registered, 25)
    write(agents["far"], all_http())
    with closing(App(hosts["near"], "near")) as near, closing(App(hosts["far"], "far")) as far:
        serve(agents["near"], "api", near)
        serve(agents["far"], "api", far, "v2")
        yield Fleet(agents, units, *caller(agents["here"], "web", "api"))


@pytest.fixture
def fleet(running: Fleet) -> Fleet:
    soon = {"Defaults": {"PassiveHealthCheck": {"BaseEjectionTime": "200ms", "Interval": "200ms"}}}
    write(running.agents["far"], all_http(), entry("service-defaults", "web", UpstreamConfig=soon), only=True)
    reaches(running.web, "near", "far")
    return running


@pytest.mark.long
def test_near_instances_are_preferred_while_they_are_healthy(fleet: Fleet) -> None:
    write(fleet.agents["far"], *example("Locality"))
    for how, name in (("pass", "near"), ("fail", "far"), ("pass", "near")):
        fleet.agents["near"].api.done(f"/v1/agent/check/{how}/near")
        reaches(fleet.web, name)


def test_partitioned_host_or_killed_envoy_fails_no_request(fleet: Fleet) -> None:
    # Without a limit on each attempt, a request on an open connection would wait for the frozen Envoy.
    limits = {"NumRetries": 2, "PerTryTimeout": "1s", "RequestTimeout": "6s"}
    limited = {"Destination": limits | {"ResponseHeaders": {"Set": {"x-limited": "yes"}}}}
    resolver = entry("service-resolver", "api", ConnectTimeout="1s")
    write(fleet.agents["far"], resolver, entry("service-router", "api", Routes=[limited]))
    eventually("the caller's Envoy uses the route", lambda: ask(fleet.web).headers["x-limited"])
    (envoy,) = fleet.envoys("near")
    with calling(fleet.web) as answers:
        freeze(envoy)
        meanwhile = counted(fleet.web, 6)
        send(envoy, signal.SIGKILL)
        reaches(fleet.web, "near", "far")
    assert meanwhile == {"far": 6}
    assert set(answers) - {"near"} == {"far"}


def has_said(process: Process, text: str) -> bool:
    return text in process.log


def test_a_canary_loses_no_request_to_restarts_of_envoys_and_agent(fleet: Fleet, module_processes: Processes) -> None:
    server = fleet.agents["far"]
    here = fleet.agents["here"]
    write(server, *example("Begin"))
    with calling(fleet.web, method="POST") as answers:
        server.said("traffic", "shift", "api", "v2", "50%")
        eventually(
            "the server has the caller's stats",
            lambda: server.api.get("/v1/connect/traffic/api").json()["Counts"][0]["Node"] == "here",
        )
        here.process.stop(signal.SIGKILL)
        for unit in fleet.units.values():
            unit.send(signal.SIGHUP)
        eventually("each has a successor", lambda: all("epoch=1" in unit.log for unit in fleet.units.values()))
        server.said("traffic", "shift", "api", "v2", "100%")
        reaches(fleet.web, "near", "far")  # without its agent it goes on as it was
        module_processes.restart(here)
        reaches(fleet.web, "far")
        server.said("traffic", "shift", "api", "v2", "0%")
        reaches(fleet.web, "near")
    assert set(answers) == {"near", "far"}
    for host, unit in fleet.units.items():
        eventually("the successor has the sockets", partial(has_said, unit, "Envoy has taken over"), 20)
        for pid in fleet.envoys(host):
            if "--restart-epoch 0" in command_line(pid):
                send(pid, signal.SIGKILL)
    reaches(fleet.web, "near")
    far = fleet.units["far"]
    far.send(signal.SIGHUP)
    eventually("it goes on or has ended", lambda: far.log.count("has taken over") == 2 or "assert" in far.log, 20)
    for unit in fleet.units.values():
        epochs = re.findall(r"Envoy started.*epoch=(\d+)", unit.log)
        assert epochs[epochs.index("1") :] == ["1", "2"][: 1 + (unit is far)], unit.log
    assert "assert" not in far.log, far.log


def test_root_rotation_fails_no_request(fleet: Fleet) -> None:
    server = fleet.agents["far"]

    def active() -> str:
        return str(server.api.get("/v1/connect/ca/roots").json()["ActiveRootID"])

    former = active()
    leaf = status(fleet.agents["here"], "web")["LeafValidBefore"]
    with calling(fleet.web, 0.02) as answers:
        server.api.done("/v1/connect/ca/rotation")
        eventually("all Envoys have acknowledged it", lambda: active() != former, 20, 0.2)
        eventually(
            "web has a leaf of it", lambda: status(fleet.agents["here"], "web")["LeafValidBefore"] != leaf, 40, 0.2
        )
        write(server, *example("Begin"))  # a new cluster makes new handshakes
        reaches(fleet.web, "near")
    assert set(answers) == {"near", "far"}


def test_envoy_exits_with_its_supervisor(fleet: Fleet) -> None:
    envoys = fleet.envoys("here")
    fleet.units["here"].send(signal.SIGKILL)
    eventually("it has ended", lambda: envoys and gone(envoys))


@pytest.mark.parametrize(("version", "told"), [("", "Envoy is not installed"), ("1.20.3", "is Envoy 1.20.3, and")])
@pytest.mark.long
def test_without_usable_envoy_tcp_works_and_health_check_gives_the_reason(
    processes: Processes, version: str, told: str
) -> None:
    program = processes.directory / "envoy"
    if version:
        program.write_text(f"#!/bin/sh\necho envoy version: abc/{version}/Clean")
        program.chmod(0o755)
    processes.env["ROSTRA_ENVOY"] = str(program)
    agent = processes.dev()
    write(agent, all_http())
    with closing(App(agent.host, "a")) as app:
        serve(agent, "api", app)
        reaches(caller(agent, "web", "api")[0], "a")
    eventually("its health says so", lambda: told in agent.api.get("/v1/health/checks/api").text)
    (check,) = agent.api.get("/v1/health/checks/api").json()
    assert check["Status"] == "passing"
    assert "'.[envoy]'" in check["Output"]


# -- by hand ----------------------------------------------------------------------------------------------------------


@dataclass
class Closed:
    """An agent with ACLs. An HTTP request without a token has all permissions."""

    agent: Agent
    grpc: At
    tls_flags: list[str]
    web: At

    def token_of(self, *services: str) -> Any:
        identities = [{"ServiceName": service} for service in services]
        return self.agent.api.put("/v1/acl/token", {"ServiceIdentities": identities}).json()

    def flags(self, token: Any) -> list[str]:
        admin = f"-admin-bind={self.agent.host}:{free_port(self.agent.host)}"
        return [f"-http-addr={self.agent.api.address}", f"-token={token['SecretID']}", admin, "-sidecar-for=web"]

    def is_served_by(self, engine: str) -> None:
        eventually(engine, lambda: status(self.agent, "web")["Engines"] == [engine], 20)
        eventually(
            "it has all",
            lambda: (now := status(self.agent, "web"))["Envoy"] and now["Envoy"]["Current"] and not now["Problems"],
        )
        reaches(self.web, "a")


@pytest.fixture(scope="module")
def closed(module_processes: Processes) -> Iterator[Closed]:
    host = new_host()
    files = module_processes.directory
    secret = uuid.uuid4()
    plain = free_port(host)
    secured = free_port(host)
    tls(files, "ca", "create")
    tls(files, "cert", "create", "-server", f"-additional-ipaddress={host}")
    settings = f"""
        cert_file = "{files}/dc1-server-consul-0.pem", key_file = "{files}/dc1-server-consul-0-key.pem"
        ports {{ grpc = {plain}, grpc_tls = {secured} }}
        acl {{ enabled = true, default_policy = "deny"
              tokens {{ initial_management = "{secret}", default = "{secret}" }} }}
    """
    agent = module_processes.dev("closed", f"-hcl={settings}", host=host)
    write(agent, all_http(), intentions("api", web="allow"))
    flags = [f"-grpc-addr=https://{host}:{secured}", f"-grpc-ca-file={files}/consul-agent-ca.pem"]
    with closing(App(host, "a")) as app:
        serve(agent, "api", app)
        yield Closed(agent, (host, plain), flags, *caller(agent, "web", "api"))


def started(processes: Processes, bootstrap: Any) -> Process:
    return processes.start(
        [find_envoy(), "--config-yaml", json.dumps(bootstrap), "--disable-hot-restart", "-l", "warn"]
    )


def test_manually_started_envoy_serves_the_proxy_while_its_token_allows(closed: Closed, processes: Processes) -> None:
    closed.is_served_by("envoy")
    token = closed.token_of("web")
    envoy = processes.start([*ROSTRA, "connect", "envoy", *closed.flags(token), *closed.tls_flags, "--", "-l", "warn"])
    closed.is_served_by("envoy (by hand)")
    assert has_core_dumps_disabled(envoy.pid)
    closed.agent.api.request("DELETE", f"/v1/acl/token/{token['AccessorID']}")
    eventually("it is fed no more", lambda: "ACL not found" in envoy.log, 20)
    envoy.stop()
    closed.is_served_by("envoy")


@pytest.mark.long
def test_an_envoy_started_by_hand_needs_no_handover(closed: Closed, processes: Processes) -> None:
    agent = closed.agent
    token = closed.token_of("solo")
    caller(agent, "solo", "api")
    flags = [*closed.flags(token)[:-1], "-sidecar-for=solo", *closed.tls_flags]
    envoy = processes.start([*ROSTRA, "connect", "envoy", *flags, "--", "-l", "warn"])
    eventually("it is connected", lambda: status(agent, "solo")["Engines"] == ["envoy (by hand)"], 30)
    for protocol in ("tcp", "http"):
        version = agent.api.get("/v1/agent/service/solo-sidecar-proxy").json()["ContentHash"]
        write(agent, entry("service-defaults", "solo", Protocol=protocol))
        eventually(
            "the agent has the protocol",
            lambda old=version: agent.api.get("/v1/agent/service/solo-sidecar-proxy").json()["ContentHash"] != old,
        )
        assert status(agent, "solo")["Handovers"] == []
    envoy.stop()
    eventually("the agent's Envoy is back", lambda: status(agent, "solo")["Engines"] == ["envoy"], 30)
    agent.api.done("/v1/agent/service/deregister/solo")


def test_the_token_of_another_service_gets_nothing(closed: Closed, processes: Processes) -> None:
    flags = [*closed.flags(closed.token_of("api")), "-grpc-addr={}:{}".format(*closed.grpc)]
    envoy = started(processes, json.loads(closed.agent.said("connect", "envoy", "-bootstrap", *flags)))
    eventually("it is refused", lambda: "Permission denied" in envoy.log)
    assert status(closed.agent, "web")["Engines"] == ["envoy"]
    assert "403" in closed.agent.rostra("connect", "envoy", "-dump", *flags).err


def test_terminating_gateway_needs_permission_for_each_services_key(closed: Closed, processes: Processes) -> None:
    agent = closed.agent
    admin = (closed.agent.host, free_port(closed.agent.host))
    gateway = {"Name": "exit", "Kind": "terminating-gateway", "Port": free_port(agent.host)}
    agent.api.done("/v1/agent/service/register", gateway)
    write(agent, entry("terminating-gateway", "exit", Services=[{"Name": "billing"}]))
    token = closed.token_of("exit", "billing")["SecretID"]
    flags = [f"-token={token}", "-admin-bind={}:{}".format(*admin), "-grpc-addr={}:{}".format(*closed.grpc)]
    started(processes, json.loads(agent.said("connect", "envoy", "-bootstrap", "-proxy-id=exit", *flags)))

    def has_key_of(service: str) -> bool:
        with suppress(OSError):
            return f"/svc/{service}".encode() in ask(admin, "/certs").body
        return False

    eventually("it has billing's", lambda: has_key_of("billing"), 30, 0.1)
    write(agent, entry("terminating-gateway", "exit", Services=[{"Name": "billing"}, {"Name": "vault"}]))
    eventually("vault is closed", lambda: "service:write on vault" in str(status(agent, "exit")["Problems"]), 20, 0.1)
    eventually("Envoy is up to date", lambda: status(agent, "exit")["Envoy"]["Current"])
    assert has_key_of("billing") is True
    assert has_key_of("vault") is False
    agent.api.done("/v1/agent/service/deregister/exit")


@pytest.mark.parametrize("program", ["rostra", "consul"])
def test_a_bootstrap_for_state_of_the_world_is_served(closed: Closed, processes: Processes, program: str) -> None:
    if program == "consul" and "ROSTRA_CONSUL_BIN" not in os.environ:
        pytest.skip("ROSTRA_CONSUL_BIN names no Consul")
    flags = ["-bootstrap", *closed.flags(closed.token_of("web")), "-grpc-addr={}:{}".format(*closed.grpc)]
    done = run([*(ROSTRA if program == "rostra" else [os.environ["ROSTRA_CONSUL_BIN"]]), "connect", "envoy", *flags])
    bootstrap = json.loads(done.out.replace("DELTA_GRPC", "GRPC"))
    if program == "consul":  # 1.8.7 writes version 2 of Envoy's API, which no Envoy reads any more
        (cluster,) = bootstrap["static_resources"]["clusters"]
        only = [{"lb_endpoints": [{"endpoint": {"address": cluster.pop("hosts")[0]}}]}]
        cluster["load_assignment"] = {"cluster_name": "local_agent", "endpoints": only}
        bootstrap["layered_runtime"]["layers"][0]["static_layer"] = {"re2.max_program_size.error_level": 1 << 20}
    envoy = started(processes, bootstrap)
    closed.is_served_by("envoy (by hand)")
    subsets = {"Subsets": {program: {}}, "DefaultSubset": program}
    marked = {"Destination": {"ResponseHeaders": {"Set": {"x-by": program}}}}
    with calling(closed.web) as answers:
        write(closed.agent, entry("service-resolver", "api", **subsets), entry("service-router", "api", Routes=marked))
        eventually("it follows", lambda: ask(closed.web).headers["x-by"] == program and answers)
    assert set(answers) == {"a"}
    envoy.stop()


def test_envoy_with_an_outdated_bootstrap_is_served_and_reported(closed: Closed, processes: Processes) -> None:
    def reported() -> list[str]:
        found = closed.agent.api.get("/v1/agent/conditions").json()["Conditions"]
        return [one["Status"] for one in found if one["Part"] == OUTDATED_PART]

    flags = ["-bootstrap", *closed.flags(closed.token_of("web")), "-grpc-addr={}:{}".format(*closed.grpc)]
    bootstrap = json.loads(run([*ROSTRA, "connect", "envoy", *flags]).out)
    del bootstrap["node"]["metadata"][DELIVERS_BYTES]
    closed.is_served_by("envoy")
    assert reported() == []

    envoy = started(processes, bootstrap)

    closed.is_served_by("envoy (by hand)")
    eventually("the Envoy is reported", lambda: reported() == ["critical"])
    envoy.stop()
    eventually("the condition ends", lambda: not reported())


PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"
PING = b"\0\0\x08\x06\0\0\0\0\0" + bytes(8)


@pytest.mark.parametrize("sent", [b"GET / HTTP/1.1\r\n\r\n" * 9, PREFACE + PING * 200_000], ids=["http", "pings"])
def test_client_that_is_not_envoy_is_disconnected(closed: Closed, sent: bytes) -> None:
    with socket.create_connection(closed.grpc, 60) as connection, suppress(ConnectionError):
        connection.sendall(sent)
        while connection.recv(65536):
            pass
    closed.is_served_by("envoy")
    assert "Traceback" not in closed.agent.process.log


def is_let_go(connection: socket.socket) -> bool:
    """Within the connection's timeout."""
    with suppress(TimeoutError):
        with suppress(ConnectionError):
            while connection.recv(65536):
                pass
        return True
    return False


def test_oldest_unauthenticated_connection_is_evicted(closed: Closed) -> None:
    with ExitStack() as stack:
        dial = partial(socket.create_connection, closed.grpc, HELLO_S * 0.8)
        oldest, *_, newest = (stack.enter_context(dial()) for _ in range(UNAUTHENTICATED_MAX + 1))
        newest.settimeout(0.1)
        assert is_let_go(oldest) is True
        assert is_let_go(newest) is False


def test_client_with_too_many_streams_is_disconnected(closed: Closed) -> None:
    path = "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources"
    headers = {":method": "POST", ":scheme": "http", ":authority": "a", ":path": path}
    client = H2Connection()
    client.initiate_connection()
    for n in range(STREAMS_MAX + 1):
        client.send_headers(2 * n + 1, [*headers.items(), ("content-type", "application/grpc"), ("te", "trailers")])
    with socket.create_connection(closed.grpc, HELLO_S * 0.8) as connection:
        connection.sendall(client.data_to_send())
        assert is_let_go(connection)
    closed.is_served_by("envoy")
    assert "Traceback" not in closed.agent.process.log


@pytest.mark.long
def test_escape_hatches_apply_if_enabled_and_keep_intentions(processes: Processes) -> None:
    agent = processes.dev("open", "-hcl=proxy { escape_hatches = true }")
    write(agent, all_http())
    with closing(App(agent.host, "a")) as app, closing(App(agent.host, "hatched")) as other:
        cluster = {"load_assignment": assignment([[Endpoint(other.host, other.port)]]) | {"cluster_name": "x"}}
        at = agent.host, free_port(agent.host)
        listener = {"address": address(*at), "filterChains": [{"filters": [tcp_proxy("own", "local_app")]}]}
        hatches = {"envoy_local_cluster_json": json.dumps(cluster), "envoy_public_listener_json": json.dumps(listener)}
        serve(agent, "api", app, Config=hatches)
        write(agent, intentions("api", thief="deny"))

        def answer_to(service: str) -> Any:
            with suppress(OSError), closing(over_tls(at, mesh_client(agent, service), "any")) as connection:
                return ask(connection).headers["x-app"]

        eventually("only web is admitted", lambda: [*map(answer_to, ("web", "thief"))] == ["hatched", None], 20, 0.1)
