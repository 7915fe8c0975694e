"""Envoy has no limit that nobody chose, and a limit that is reached is named (docs/reference/proxy-limits.md)."""

import http.client
import resource
import socket
from collections import Counter
from contextlib import ExitStack, closing, suppress
from types import SimpleNamespace

import pytest

from tests.support.mesh_entries import all_http, entry
from tests.support.processes import eventually, free_port
from tests.support.traffic import (
    ONE_THREAD,
    App,
    ask,
    caller,
    calling,
    counted,
    envoys_below,
    flow,
    needs_envoy,
    reaches,
    serve,
    status,
    write,
)
from tests.support.websockets import Multiplexed, count_echoes, open_websockets

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]
DENY_ROOT = {"Action": "deny", "HTTP": {"PathExact": "/"}}
FILES_MAX = resource.getrlimit(resource.RLIMIT_NOFILE)[1]


@pytest.fixture
def stack():
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (FILES_MAX, FILES_MAX))
    with ExitStack() as found:
        yield found
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


def gateway_to(agent, service):
    port = free_port(agent.host)
    gateway = entry("api-gateway", "edge", Listeners=[{"Name": "http", "Protocol": "http", "Port": port}])
    route = entry("http-route", "all", Parents={"Name": "edge"}, Rules=[{"Services": [{"Name": service}]}])
    write(agent, all_http(), gateway, route)
    agent.api.done("/v1/agent/service/register", {"Name": "edge", "Kind": "api-gateway"})
    return agent.host, port


def wait_for_limit(agent, service, name):
    def look():
        return [one for one in status(agent, service).get("LimitsReached", ()) if one["Limit"] == name]

    return eventually(f"{service} has reached {name}", look, 20, 0.2)[0]


@pytest.fixture(scope="module")
def site(module_processes):
    agent = module_processes.dev("site", ONE_THREAD)
    gateway = gateway_to(agent, "api")
    write(agent, entry("service-defaults", "api", MaxRequestHeadersKB=96))
    with closing(App(agent.host, "app")) as app:
        serve(agent, "api", app)
        (sidecar,) = caller(agent, "web", "api")
        for at in (gateway, sidecar):
            reaches(at, "app")
        yield SimpleNamespace(agent=agent, app=app, gateway=gateway, sidecar=sidecar)


@pytest.mark.skipif(FILES_MAX < 4096, reason="too few file descriptors")
def test_requests_succeed_beside_1100_websockets(site, stack):
    assert count_echoes(open_websockets(stack, site.gateway, 1100)) == 1100
    assert ask(site.gateway).status == 200


def test_lower_case_method_cannot_bypass_a_rule_for_its_upper_case(site):
    for at in (site.gateway, site.sidecar):
        answer = ask(at, method="delete")
        assert (answer.status, answer.body) == (400, b"lower case method")


def test_destinations_header_limit_applies_along_the_path(site):
    def headers(size_kb):
        return {f"large_{i}": "x" * 1024 for i in range(size_kb)}

    for at in (site.gateway, site.sidecar):
        assert ask(at, **headers(90)).status == 200
        assert ask(at, **headers(100)).status == 431
    wait_for_limit(site.agent, "api", "MaxRequestHeadersKB")
    wait_for_limit(site.agent, "edge", "MaxRequestHeadersKB")


def test_caller_refuses_headers_that_would_close_a_shared_http2_connection(site):
    write(site.agent, entry("service-defaults", "rpc", Protocol="http2", MaxRequestHeadersKB=96))
    (at,) = caller(site.agent, "to-rpc", "rpc")
    host = site.agent.host
    serve(site.agent, "rpc", SimpleNamespace(name="rpc", host=host, port=free_port(host)))
    write(site.agent, entry("service-intentions", "rpc", Sources=[{"Name": "to-rpc", "Permissions": [DENY_ROOT]}]))
    reaches(at, 403, large="x" * 70_000)  # the destination's sidecar has read the request
    assert ask(at, **{f"h{i}": "x" for i in range(995)}).status == 403
    assert ask(at, large="x" * 120_000).status == 431


def test_undelivered_megabyte_is_retried(site):
    def post(at):
        with closing(http.client.HTTPConnection(*at, timeout=60)) as connection:
            connection.request("POST", "/upload", bytes(1 << 20))
            return connection.getresponse().status

    with closing(App(site.agent.host, "stopped")) as stopped:
        public = serve(site.agent, "api", stopped)
        # An earlier request would eject the instance.
        eventually("its sidecar listens", lambda: socket.create_connection(public).close() is None)
        for at in (site.gateway, site.sidecar):
            reaches(at, "app", "stopped")
    try:
        assert Counter(post(at) for at in (site.gateway, site.sidecar) for _ in range(20)) == {200: 40}
        assert site.app.seen["/upload"] == 40
    finally:
        site.agent.api.done("/v1/agent/service/deregister/stopped")


@pytest.mark.parametrize("config", [{}, {"engine": "builtin"}], ids=["envoy", "builtin"])
def test_proxy_closes_its_idle_connection_to_the_application(site, stack, config):
    agent = site.agent
    name = config.get("engine", "envoy")
    listener = stack.enter_context(socket.create_server((agent.host, free_port(agent.host))))
    listener.settimeout(1)
    serve(agent, name, SimpleNamespace(name=name, host=agent.host, port=listener.getsockname()[1]), Config=config)
    (at,) = caller(agent, f"to-{name}", name)

    def accepted():
        stack.enter_context(socket.create_connection(at, 60)).sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        return stack.enter_context(listener.accept()[0])

    connection = eventually("a request arrives", accepted, 20)
    connection.settimeout(30)  # less than the lifetime of a connection between proxies
    while connection.recv(65536):
        connection.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")
    assert connection.recv(1) == b""


@pytest.mark.parametrize(
    "limits", [{"MaxConcurrentRequests": 1}, {"MaxPendingRequests": 1, "MaxConnections": 1}], ids=["active", "pending"]
)
def test_configured_limit_applies_and_is_named(site, stack, limits):
    agent = site.agent
    refusing = next(iter(limits))
    name = refusing.lower()
    write(agent, entry("service-defaults", name, UpstreamConfig={"Defaults": {"Limits": limits}}))
    (at,) = caller(agent, name, "api")
    reaches(at, "app")
    for _ in range(6):
        stack.enter_context(socket.create_connection(at, 60)).sendall(b"GET /events HTTP/1.1\r\nHost: a\r\n\r\n")
    for limit in limits:
        assert wait_for_limit(agent, name, limit)["Upstream"] == "api"
    assert refusing in flow(agent, f"source={name}", Destination="api")["LimitedBy"]
    shown = agent.rostra("proxy", "status", name)
    assert f'the limit "{refusing}" for api was reached' in shown.out
    assert not status(agent, name)["Problems"]


def small_host(processes, stack, files_max, *flags):
    """Start an agent with few resources. Return it, its application `api`, and the upstreams of two callers."""

    def limit_files():
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    agent = processes.agent("small", "-dev", ONE_THREAD, *flags, preexec_fn=limit_files)
    eventually("the agent is ready", agent.is_registered, 15)
    write(agent, all_http())
    app = stack.enter_context(closing(App(agent.host, "app")))
    serve(agent, "api", app)
    upstreams = [*caller(agent, "greedy", "api"), *caller(agent, "modest", "api")]
    for at in upstreams:
        reaches(at, "app")
    return agent, app, *upstreams


@pytest.mark.long
def test_one_sidecar_cannot_take_all_connections_of_a_shared_envoy(processes, stack):
    agent, _, greedy, modest = small_host(processes, stack, 2048)

    def is_limited():
        with ExitStack() as held:
            for _ in range(1000):
                held.enter_context(socket.create_connection(greedy, 60))
            with suppress(ConnectionError):
                ask(greedy)
                return False
            # Until the agent's first poll, only the limit of the whole Envoy applies.
            assert '"share of Envoy"' in "".join(status(agent, "greedy")["Problems"])
            return ask(modest).status == 200

    eventually("the other sidecar keeps working", is_limited, 20, 0.5)
    reaches(greedy, "app")


@pytest.mark.long
def test_envoy_refuses_requests_instead_of_running_out_of_memory(processes, stack):
    agent, _, greedy, modest = small_host(processes, stack, FILES_MAX, "-hcl=proxy { envoy_memory_mb = 256 }")
    envoys = envoys_below(agent.process.pid)
    websockets = open_websockets(stack, modest, 1)
    with ExitStack() as held:

        def add_stalled_download():
            with suppress(ConnectionError):
                connection = held.enter_context(socket.create_connection(greedy, 60))
                connection.sendall(b"GET /megabytes?50 HTTP/1.1\r\nHost: a\r\n\r\n")
                connection.recv(1)
            return 'envoy_memory_mb" ' in "".join(status(agent, "greedy")["Problems"])

        eventually("the memory limit is reached", add_stalled_download, 60, 0.05)
    reaches(modest, "app")
    assert count_echoes(websockets) == 1
    assert envoys_below(agent.process.pid) == envoys


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.skipif(FILES_MAX < 16_384, reason="too few file descriptors")
def test_10000_websockets_pass_one_gateway(processes, stack):
    agent = processes.dev("site", "-hcl=proxy { shared = false }")
    gateway = gateway_to(agent, "api")
    for name in ("one", "two"):
        serve(agent, "api", stack.enter_context(closing(App(agent.host, name))))
    reaches(gateway, "one", "two")
    # With HTTP/1.1, each takes two of the gateway's descriptors. Those that do not fit use HTTP/2.
    plain_count = min(10_000, (FILES_MAX - 11_000) // 100 * 100)
    with calling(gateway, 0.05, "POST") as results:
        plain = open_websockets(stack, gateway, plain_count)
        multiplexed = [Multiplexed(stack, gateway) for _ in range((10_000 - plain_count) // 100)]
        assert counted(gateway, 35).keys() <= {"one", "two"}  # the one with fewer WebSockets may get all
        assert count_echoes(plain) + sum(one.count_echoes() for one in multiplexed) == 10_000
    assert results.keys() == {"one", "two"}
    assert "LimitsReached" not in status(agent, "edge")
