"""A deregistered proxy finishes its calls for a limited time, and leaves its ports to whoever registers them."""

import http.client
import json
import signal
import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from itertools import count
from typing import Any
from uuid import uuid4

import pytest

from tests.support.gateway_sites import gateway
from tests.support.marks import long_except
from tests.support.mesh_entries import entry, intentions
from tests.support.processes import ROSTRA, Agent, Processes, eventually, free_port, new_host
from tests.support.repeating import repeating
from tests.support.traffic import (
    ONE_THREAD,
    App,
    At,
    ask,
    mesh_client,
    needs_envoy,
    over_tls,
    reaches,
    serve,
    who,
    write,
)

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]

CONFIGS = {"builtin": {"engine": "builtin"}, "http": {"protocol": "http"}, "envoy-tcp": {"engine": "envoy"}}
FLAGS = (ONE_THREAD, '-hcl=proxy { drain_timeout = "1h" }')
_numbers = count()


class Instance:
    """An application with a sidecar, and the upstream `db`. Calls go straight to the sidecar."""

    def __init__(self, agent: Agent, stack: ExitStack, engine: str, **config: Any) -> None:
        self.agent = agent
        self.stack = stack
        self.id = self.name = f"api-{next(_numbers)}"
        self.config = CONFIGS[engine] | config
        self.app = stack.enter_context(closing(App(agent.host, "api")))
        self.public = agent.host, free_port(agent.host)
        self.upstream = agent.host, free_port(agent.host)

    def definition(self) -> dict[str, Any]:
        upstream = {
            "destination_name": "db",
            "local_bind_address": self.agent.host,
            "local_bind_port": self.upstream[1],
        }
        upstream["config"] = {"protocol": self.config.get("protocol", "tcp")}
        proxy = {"local_service_address": self.app.host, "upstreams": [upstream], "config": self.config}
        sidecar = {"port": self.public[1], "checks": [], "proxy": proxy}
        return {"id": self.id, "name": self.name, "port": self.app.port, "connect": {"sidecar_service": sidecar}}

    def register(self, token: str = "") -> Instance:
        self.agent.api.done(f"/v1/agent/service/register?token={token}", self.definition())
        return self

    def deregister(self) -> None:
        self.agent.api.done(f"/v1/agent/service/deregister/{self.id}")

    def inbound(self) -> http.client.HTTPConnection:
        context = mesh_client(self.agent, "web")
        connection = eventually("the sidecar listens", lambda: over_tls(self.public, context, "sidecar"), 30, 0.05)
        return self.stack.enter_context(closing(connection))

    def outbound(self) -> http.client.HTTPConnection:
        reaches(self.upstream, "db")
        return self.stack.enter_context(closing(http.client.HTTPConnection(*self.upstream, timeout=60)))


def stream(connection: http.client.HTTPConnection, events: int = 1200) -> http.client.HTTPResponse:
    connection.request("GET", f"/events?{events}", headers={"accept": "text/event-stream"})
    response = connection.getresponse()
    assert response.status == 200
    return response


def is_cut(response: http.client.HTTPResponse) -> bool:
    with suppress(OSError, http.client.IncompleteRead):
        response.read()
        return False
    return True


def closes(at: At) -> None:
    def is_closed() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(at) != 0

    eventually(f"{at} is closed", is_closed, 30, 0.05)


def with_db(agent: Agent, stack: ExitStack) -> Agent:
    serve(agent, "db", stack.enter_context(closing(App(agent.host, "db"))), Config={"protocol": "http"})
    return agent


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture(scope="module", params=long_except(("", "shared = true", "shared = false"), ""))
def agent(request: pytest.FixtureRequest, module_processes: Processes) -> Iterator[Agent]:
    secret = uuid4()
    acl = f'-hcl=acl {{ enabled = true, tokens {{ initial_management = "{secret}", default = "{secret}" }} }}'
    agent = module_processes.dev("host", *FLAGS, acl, f"-hcl=proxy {{ {request.param} }}")
    with ExitStack() as stack:
        yield with_db(agent, stack)
    agent.process.stop(within_s=30)


@pytest.mark.parametrize("engine", long_except(CONFIGS, "builtin", "http"))
def test_calls_finish_and_upstreams_work_until_a_deny_or_a_revocation(agent: Agent, stack, engine: str) -> None:
    api = Instance(agent, stack, engine)
    token = agent.api.put("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": api.name}]}).json()
    api.register(token["SecretID"])
    inbound = stream(api.inbound())
    outbound = stream(api.outbound())
    api.app.status = lambda: None
    slow = api.inbound()
    slow.request("POST", "/slow")
    eventually("the call has arrived", lambda: api.app.seen["/slow"])
    api.deregister()
    closes(api.public)
    assert api.name not in agent.api.get("/v1/agent/services").text
    assert "(draining)" in agent.said("proxy", "status", api.name)
    assert who(ask(api.upstream, method="POST")) == "db"
    api.app.status = lambda: 200
    assert slow.getresponse().status == 200
    write(agent, intentions(api.name, web="deny"))
    assert is_cut(inbound)
    agent.api.request("DELETE", f"/v1/acl/token/{token['AccessorID']}")
    assert is_cut(outbound)
    closes(api.upstream)


@pytest.mark.long
@pytest.mark.parametrize("order", ["same ID", "new ID", "overlapping"])
@pytest.mark.parametrize("engine", ["builtin", "http"])
def test_successor_takes_all_ports_without_a_failed_call(agent: Agent, stack, engine: str, order: str) -> None:
    api = Instance(agent, stack, engine)
    token = agent.api.put("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": api.name}]}).json()
    api.register(token["SecretID"]).outbound()
    api.app.status = lambda: None
    slow = api.inbound()
    slow.request("POST", "/slow")
    eventually("the call has arrived", lambda: api.app.seen["/slow"])
    results = Counter[Any]()

    def call() -> None:
        results[who(ask(api.upstream, method="POST"))] += 1

    with repeating(call, pause_s=0) as wait_for_calls:
        api.id += "" if order == "same ID" else "-next"
        if order == "overlapping":
            api.register()
        agent.api.done(f"/v1/agent/service/deregister/{api.name}")
        api.register()
        wait_for_calls(10)
        api.app.status = lambda: 200
        assert slow.getresponse().status == 200
        assert who(ask(api.inbound())) == "api"
    assert set(results) == {"db"}
    agent.api.request("DELETE", f"/v1/acl/token/{token['AccessorID']}")
    reaches(api.upstream, "db")


@pytest.mark.long
@pytest.mark.parametrize("suffix", ["", "-next"])
@pytest.mark.parametrize("engine", ["builtin", "http"])
def test_another_service_does_not_get_the_identity_with_the_port(agent: Agent, stack, engine: str, suffix: str) -> None:
    api = Instance(agent, stack, engine).register()
    api.outbound()
    api.deregister()
    api.id += suffix
    api.name = "other"
    api.register()
    served = eventually("db responds", lambda: (got := ask(api.upstream)).status == 200 and got, 30)
    assert served.json()["headers"]["x-forwarded-client-cert"][0].endswith("/svc/other")


def test_service_drains_for_its_own_time_or_for_that_of_proxy_defaults(processes: Processes, stack) -> None:
    agent = processes.dev("host", ONE_THREAD, '-hcl=proxy { drain_timeout = "0s" }')
    write(agent, entry("proxy-defaults", "global", Config={"drain_timeout_ms": 3_600_000}))
    patient = [Instance(with_db(agent, stack), stack, engine).register() for engine in ("builtin", "http")]
    hasty = [Instance(agent, stack, engine, drain_timeout_ms=300).register() for engine in ("builtin", "http")]
    connections = [api.inbound() for api in patient]
    assert [who(ask(connection)) for connection in connections] == ["api", "api"]
    responses = [stream(api.inbound()) for api in hasty]
    for api in (*patient, *hasty):
        api.deregister()
    assert all(map(is_cut, responses))
    assert [who(ask(connection)) for connection in connections] == ["api", "api"]


@pytest.mark.long
def test_connections_that_may_be_a_successors_outlast_the_timeout(processes: Processes, stack) -> None:
    agent = with_db(processes.dev("host", ONE_THREAD, '-hcl=proxy { drain_timeout = "1s" }'), stack)
    instances = [Instance(agent, stack, engine).register() for engine in (*CONFIGS, "builtin")]
    pooled = [api.outbound() for api in instances]
    for api in instances:
        api.id += "-next"
    inbound = stream(instances[-1].inbound())
    responses = [stream(connection, 150) for connection in pooled]
    for api in instances:
        api.register()
        agent.api.done(f"/v1/agent/service/deregister/{api.name}")
    assert is_cut(inbound)
    assert not any(map(is_cut, responses[:-1]))
    for connection in pooled:
        connection.close()
    eventually("the drains end", lambda: "Drains" not in agent.api.get("/v1/agent/connect/proxies?draining").text, 60)


@pytest.mark.long
def test_gateways_stop_listening_and_finish_their_calls(processes: Processes, stack) -> None:
    agent = processes.dev("host", *FLAGS)
    app = stack.enter_context(closing(App(agent.host, "db")))
    serve(agent, "db", app)
    at = agent.host, free_port(agent.host)
    write(agent, entry("ingress-gateway", "edge", Listeners=[{"Port": at[1], "Services": [{"Name": "db"}]}]))
    gateway(agent, "edge", Kind="ingress-gateway", Address=agent.host)
    mesh = gateway(agent, "mesh")
    reaches(at, "db")
    eventually("the mesh gateway listens", lambda: socket.create_connection(mesh), 30).close()
    with closing(http.client.HTTPConnection(*at, timeout=60)) as connection:
        assert who(ask(connection)) == "db"
        for name, address in (("edge", at), ("mesh", mesh)):
            agent.api.done(f"/v1/agent/service/deregister/{name}")
            closes(address)
        assert ask(connection, "/events?30").status == 200


@pytest.mark.long
@pytest.mark.parametrize("acls", ["false", "true"])
def test_drain_ends_also_for_proxies_started_by_hand(processes: Processes, stack, acls: str) -> None:
    host = new_host()
    grpc = free_port(host)
    secret = uuid4()
    tokens = f'tokens {{ initial_management = "{secret}", default = "{secret}" }}'
    settings = f'acl {{ enabled = {acls}, default_policy = "deny", {tokens} }}', 'proxy { drain_timeout = "2s" }'
    flags = [f"-hcl={one}" for one in settings]
    agent = with_db(processes.dev("host", ONE_THREAD, f"-grpc-port={grpc}", *flags, host=host), stack)
    write(agent, intentions("*", **{"*": "allow"}))
    instances = [Instance(agent, stack, engine).register() for engine in CONFIGS]
    envoy = ["envoy", f"-grpc-addr={host}:{grpc}", f"-admin-bind={host}:{free_port(host)}", "--", "--drain-time-s", "1"]
    for engine, command in (("builtin", ["proxy"]), ("http", envoy)):
        api = Instance(agent, stack, engine, supervise=False).register()
        env = {"CONSUL_HTTP_ADDR": agent.api.address, "CONNECT_SIDECAR_FOR": api.id}
        if acls == "true":
            token = agent.api.put("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": api.name}]})
            env["CONSUL_HTTP_TOKEN"] = token.json()["SecretID"]
        processes.start([*ROSTRA, "connect", *command], env=env)
        instances.append(api)
    streams = [stream(connection) for api in instances for connection in (api.inbound(), api.outbound())]
    for api in instances:
        api.deregister()
    for api in instances:
        closes(api.upstream)
    assert all(map(is_cut, streams))
    assert "draining" not in agent.said("proxy", "status")


@pytest.mark.long
def test_drain_of_a_removed_file_continues_after_a_crash_of_the_agent(processes: Processes, stack) -> None:
    data = processes.directory / "data"
    file = processes.directory / "agent.json"
    file.write_text("{}")
    host = new_host()
    processes.start([*ROSTRA, "connect", "proxies", f"-data-dir={data}", f"-bind={host}"])
    eventually("the unit runs", (data / "proxies.lock").exists)
    agent = with_db(processes.server("s1", ONE_THREAD, f"-config-file={file}", data_dir=data, host=host), stack)
    instances = [Instance(agent, stack, engine) for engine in CONFIGS]
    file.write_text(json.dumps({"services": [api.definition() for api in instances], "proxy": {"drain_timeout": "1h"}}))
    agent.api.done("/v1/agent/reload")
    calls = [(api, api.inbound(), stream(api.inbound()), stream(api.outbound())) for api in instances]
    file.write_text('{"proxy": {"drain_timeout": "1h"}}')
    agent.api.done("/v1/agent/reload")
    agent.process.stop(signal.SIGKILL)
    eventually("the agent is back", processes.restart(agent).is_registered, 30)
    for api, idle, inbound, _ in calls:
        closes(api.public)
        assert ask(idle, "/events?20").status == 200
        write(agent, intentions(api.name, web="deny"))
        assert is_cut(inbound)
        reaches(api.upstream, "db")
    agent.process.stop()
    file.write_text('{"proxy": {"drain_timeout": "0s"}}')
    processes.restart(agent)
    for api, _, _, outbound in calls:
        closes(api.upstream)
        assert is_cut(outbound)
    eventually("no file is left", lambda: not any((data / "draining").iterdir()))
