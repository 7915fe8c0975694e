"""How both proxies set up a TCP connection: which instances they try, how often, and for how long."""

import resource
import select
import socket
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import pytest

from tests.support.mesh import resolvers
from tests.support.mesh.tcp_paths import ENGINES, Greeter, TcpPaths, Way, envoy_of, greeting, greetings
from tests.support.mesh_entries import entry
from tests.support.processes import eventually
from tests.support.traffic import ask, flow, needs_envoy, who, write

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]

BY_SOURCE = {"LoadBalancer": {"Policy": "ring_hash", "HashPolicies": [{"SourceIP": True}]}}
IN_TURN = {"LoadBalancer": {"Policy": "round_robin"}}


def long(*values):
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.fixture(scope="module", params=["newest", long("oldest")])
def all_paths(request, module_processes):
    with TcpPaths(module_processes, envoy_of(request.param)) as found:
        yield found


@pytest.fixture
def paths(all_paths):
    yield all_paths
    all_paths.clear()


@pytest.fixture
def greeters(paths):
    """Return a function that starts applications, which greet with their number."""
    with ExitStack() as stack:
        yield lambda count: [stack.enter_context(closing(Greeter(paths.home.host, str(i)))) for i in range(count)]


def wait_for(way, *apps):
    names = {app.name for app in apps}
    eventually(f"{names} greet", lambda: set(greetings(way, 8 * len(names))) == names, 30, 0.1)


@pytest.mark.parametrize(
    ("path", "instances", "least", "most"),
    [
        ("builtin native", 1, 1, 1),
        ("builtin native", 12, 8, 8),
        ("envoy native", 1, 2, 2),
        ("envoy native", 3, 6, 6),
        ("envoy native", 12, 8, 8),
        ("envoy gateways native", 3, 6, 6),
        long("ingress native", 2, 4, 4),
        long("builtin site native", 2, 2, 2),
        long("envoy site native", 2, 2, 2),
        long("envoy site native", 12, 8, 8),
        long("builtin gateways native", 3, 3, 6),
        long("builtin gateways native", 12, 4, 8),
        long("envoy gateways native", 12, 8, 8),
        long("builtin envoy-gateway native", 1, 2, 2),
        long("builtin envoy-gateway native", 2, 4, 4),
        long("envoy envoy-gateway native", 1, 2, 2),
    ],
)
def test_stopped_service_gets_two_attempts_per_instance_and_eight_in_all(paths, greeters, path, instances, least, most):
    sidecars = greeters(instances)  # like the sidecar of a stopped application, each closes instead of shaking hands
    for one in sidecars:
        one.name = ""
    way = paths.open(path, [one.address for one in sidecars])
    eventually("each is dialed", lambda: not greeting(way) and all(one.accepted for one in sidecars), 30, 0.1)

    for _ in range(5):
        before = [one.accepted for one in sidecars]
        assert greeting(way) == ""
        attempts = [one.accepted - earlier for one, earlier in zip(sidecars, before)]
        assert max(attempts) <= 2
        assert least <= sum(attempts) <= most


@pytest.mark.parametrize(
    ("path", "resolver", "count"),
    [
        ("envoy builtin", None, 600),
        ("envoy envoy", BY_SOURCE, 600),
        long("envoy envoy", None, 40_000),
        long("envoy envoy", BY_SOURCE, 40_000),
        long("builtin builtin", None, 4000),
        long("builtin builtin", BY_SOURCE, 4000),
        long("builtin terminating", None, 4000),
        long("envoy site envoy", None, 4000),
        long("envoy fallback envoy", None, 4000),
        long("envoy gateways envoy", None, 4000),
        long("builtin gateways builtin", None, 4000),
    ],
)
def test_rolling_restarts_lose_no_new_connection(paths, greeters, path, resolver, count):
    apps = greeters(2)
    if paths.has_other_envoy:
        count = min(count, 4000)  # the full number takes minutes
    way = paths.open(path, [app.address for app in apps], resolver=resolver)
    for stopped, running in (apps, apps[::-1]):
        stopped.close()
        wait_for(way, running)
        stopped.start()

    found = Counter()
    for restart in range(count // 100):
        stopped = apps[restart % 2]
        stopped.close()
        found += greetings(way, 100, at_once=8)
        stopped.start()

    assert found == {"0": count // 2, "1": count // 2}


@pytest.mark.parametrize("engine", ENGINES)
def test_share_of_a_stopped_instance_overloads_no_other(paths, greeters, engine):
    apps = greeters(10)
    way = paths.open(f"{engine} envoy", [app.address for app in apps], resolver=IN_TURN)
    wait_for(way, *apps)

    apps[3].close()
    found = greetings(way, 300)

    assert set(found) == {app.name for app in apps} - {"3"}
    assert max(found.values()) <= 2 * 30


@pytest.mark.parametrize("engine", ENGINES)
def test_weights_hold(paths, greeters, engine):
    apps = greeters(3)
    way = paths.open(f"{engine} envoy", [], resolver=IN_TURN)
    for app, weight in zip(apps, (1, 2, 7)):
        paths.add_instances(paths.home, way.service, "envoy", [app.address], weight=weight)
    eventually("all greet", lambda: set(greetings(way, 30)) == {"0", "1", "2"}, 30, 0.1)

    found = greetings(way, 200)

    assert [found[app.name] for app in apps] == pytest.approx([20, 40, 140], abs=3)


@pytest.mark.parametrize("path", ["envoy envoy", "builtin terminating"])
def test_alternatives_follow_the_catalog(paths, greeters, path):
    first, second, third = greeters(3)
    way = paths.open(path, [first.address, second.address])
    wait_for(way, first, second)

    paths.fail_check(second.address)
    paths.add_instances(paths.home, way.service, path.split()[-1], [third.address])
    wait_for(way, first, third)
    first.close()

    assert greetings(way, 20) == {third.name: 20}


@pytest.mark.parametrize("engine", ENGINES)
def test_only_a_health_check_causes_a_failover_within_a_site(paths, greeters, engine):
    primary, standby = greeters(2)
    paths.add_instances(paths.home, f"standby-{engine}", "builtin", [standby.address])
    failover = {"Failover": {"*": {"Service": f"standby-{engine}"}}}
    way = paths.open(f"{engine} builtin", [primary.address], resolver=failover)
    wait_for(way, primary)

    primary.close()
    assert greetings(way, 12, at_once=12) == {"": 12}
    primary.start()
    assert greetings(way, 5) == {primary.name: 5}

    paths.fail_check(primary.address)
    wait_for(way, standby)


@pytest.mark.parametrize("engine", ["envoy", long("builtin")])
def test_health_checks_cause_a_failover_behind_one_terminating_gateway(paths, greeters, engine):
    primary, standby = greeters(2)
    service = paths.new_name("external")
    paths.add_instances(paths.home, service, "terminating", [primary.address])
    paths.add_instances(paths.home, f"{service}-standby", "terminating", [standby.address])
    paths.add_terminating_gateway(paths.home, service, f"{service}-standby")
    write(paths.home, entry("service-resolver", service, Failover={"*": {"Service": f"{service}-standby"}}))
    caller = paths.new_name("caller")
    way = Way(paths.add_caller(caller, engine, service, {}), service, paths.home, caller)
    wait_for(way, primary)

    paths.fail_check(primary.address)
    wait_for(way, standby)
    paths.pass_check(primary.address)
    wait_for(way, primary)


@pytest.mark.long
@pytest.mark.parametrize("engine", ENGINES)
def test_limit_across_sites_is_named_in_the_flows(paths, engine):
    listener = paths.listener("builtin")
    resolver = resolvers.Resolver("site", engine, "builtin", limit=1)
    way = resolvers.open_resolved(paths, resolver, listener.getsockname())
    client, server = way.establish(listener)

    with client, server:
        assert greeting(way) == ""

    flow(paths.home, f"source={way.caller}", Destination=way.service, LimitedBy=["MaxConnections"])


@pytest.mark.long
@pytest.mark.parametrize("engine", ENGINES)
def test_connections_go_to_another_site_only_once_all_local_instances_have_stopped(paths, greeters, engine):
    first, second, remote = greeters(3)
    far = paths.open(f"{engine} site builtin", [remote.address])
    failover = {"Failover": {"*": {"Targets": [{"Peer": far.site.name, "Service": far.service}]}}}
    way = paths.open(f"{engine} builtin", [first.address, second.address], resolver=failover)
    wait_for(far, remote)
    wait_for(way, first, second)

    for stopped, running in [(first, second), (second, first)] * 3:
        stopped.close()
        assert set(greetings(way, 40, at_once=8)) <= {running.name, *[remote.name] * (engine == "builtin")}
        stopped.start()
    first.close()
    second.close()

    assert greetings(way, 40, at_once=8) == {remote.name: 40}


@pytest.mark.parametrize("engine", ENGINES)
def test_explicit_passive_health_check_ejects_an_instance(paths, greeters, engine):
    stopped, running = greeters(2)
    check = {"passive_health_check": {"max_failures": 2, "base_ejection_time": "5m"}}
    way = paths.open(f"{engine} builtin", [stopped.address, running.address], Config=check)
    wait_for(way, stopped, running)

    stopped.close()
    assert greetings(way, 40) == {running.name: 40}
    stopped.start()

    assert greetings(way, 40) == {running.name: 40}


@pytest.mark.parametrize("path", ["builtin builtin", "envoy builtin", long("builtin envoy"), long("envoy envoy")])
def test_instance_at_its_limit_leaves_a_connection_to_another(paths, path):
    listeners = [paths.listener(path) for _ in range(2)]
    way = paths.open(path, [], resolver=BY_SOURCE)  # all connections go to the same instance first
    write(paths.home, entry("service-defaults", way.service, MaxInboundConnections=2))
    paths.add_instances(paths.home, way.service, path.split()[-1], [one.getsockname() for one in listeners])
    with ExitStack() as stack:

        def is_served():
            client = stack.enter_context(way.connect())
            ready = select.select([client, *listeners], [], [], 60)[0]
            return client not in ready and stack.enter_context(ready[0].accept()[0])

        for _ in range(3):
            eventually("it is served", is_served, 30, 0.1)

        assert [bool(is_served()), bool(is_served())] == [True, False]


@pytest.mark.parametrize("engine", ENGINES)
def test_silent_instance_fails_no_connection(paths, greeters, engine):
    (app,) = greeters(1)
    way = paths.open(f"{engine} builtin", [app.address], resolver=IN_TURN | {"ConnectTimeout": "250ms"})
    silent = paths.listener("native")
    paths.add_instances(paths.home, way.service, "native", [silent.getsockname()])
    eventually("both are dialed", lambda: greeting(way) and select.select([silent], [], [], 0)[0], 30)

    assert greetings(way, 6) == {app.name: 6}


@pytest.mark.long
@pytest.mark.alone
@pytest.mark.parametrize("path", ["builtin native", "envoy native", "envoy site native", "builtin gateways native"])
def test_all_clients_of_a_silent_service_get_their_error_within_20_seconds(paths, path):
    silent = [paths.listener("native", backlog=4096) for _ in range(6)]
    way = paths.open(path, [one.getsockname() for one in silent])

    def is_dialed():
        with way.connect():
            return select.select(silent, [], [], 1)[0]

    eventually("an instance is dialed", is_dialed, 30)

    def wait_for_error(_):
        with way.connect() as client, suppress(ConnectionError):
            client.settimeout(20)  # the promise itself
            client.sendall(b"a write")
            assert client.recv(1) == b""

    with ThreadPoolExecutor(400) as pool:  # more than the built-in proxy dials at once
        assert len(list(pool.map(wait_for_error, range(400)))) == 400


@pytest.mark.parametrize("engine", ENGINES)
def test_busy_application_on_a_unix_socket_serves_every_client(paths, engine):
    listener = paths.listener("-unix", backlog=5)
    way = paths.open(f"builtin {engine}-unix", [listener.getsockname()])

    def serve_slowly():
        with suppress(OSError):
            while True:
                with listener.accept()[0] as connection, suppress(ConnectionError):
                    time.sleep(0.02)  # the application's work, which fills its accept queue
                    connection.sendall(b"served")

    threading.Thread(target=serve_slowly, daemon=True).start()
    eventually("it is served", lambda: greeting(way), 30, 0.1)

    assert greetings(way, 30, at_once=30) == {"served": 30}
    listener.shutdown(socket.SHUT_RDWR)


def test_busy_http_application_on_a_unix_socket_serves_every_request(paths):
    listener = paths.listener("-unix", backlog=5)
    way = paths.open("envoy envoy-unix", [])
    write(paths.home, entry("service-defaults", way.service, Protocol="http"))
    paths.add_instances(paths.home, way.service, "envoy-unix", [listener.getsockname()])

    def serve_slowly():
        with suppress(OSError):
            while True:
                with listener.accept()[0] as connection, suppress(ConnectionError):
                    connection.recv(4096)
                    time.sleep(0.02)  # the application's work, which fills its accept queue
                    connection.sendall(b"HTTP/1.1 200 OK\r\nx-app: app\r\nConnection: close\r\n\r\n")

    threading.Thread(target=serve_slowly, daemon=True).start()
    eventually("it is served by HTTP", lambda: ask(way.address).headers["server"] == "envoy", 30, 0.1)

    with ThreadPoolExecutor(30) as pool:
        assert Counter(pool.map(lambda _: who(ask(way.address, method="POST")), range(30))) == {"app": 30}
    listener.shutdown(socket.SHUT_RDWR)


def end_of(sock):
    sock.settimeout(60)
    try:
        return "eof" if sock.recv(1) == b"" else "data"
    except ConnectionResetError:
        return "reset"


@pytest.mark.parametrize("path", ["builtin builtin", "builtin envoy", long("builtin terminating")])
def test_deny_resets_the_client_and_the_server(paths, path):
    listener = paths.listener(path)
    way = paths.open(path, [listener.getsockname()])
    with ExitStack() as stack:
        ends = [stack.enter_context(one) for _ in range(20) for one in way.establish(listener)]

        write(paths.home, entry("service-intentions", way.service, Sources=[{"Name": "*", "Action": "deny"}]))

        assert Counter(map(end_of, ends)) == {"reset": 40}


def test_operator_resets_the_client_and_the_server_in_envoy(paths):
    listener = paths.listener("builtin")
    way = paths.open("envoy site builtin", [listener.getsockname()])  # the command does not reach the other site
    client, server = way.establish(listener)
    with client, server:
        paths.home.said("connections", "kill", f"-source={way.caller}")

        assert end_of(server) == "reset"
        assert end_of(client) == "reset"


@pytest.mark.long
@pytest.mark.alone
@pytest.mark.parametrize("path", ["envoy envoy", "envoy builtin"])
def test_burst_loses_no_connection(paths, path):
    listeners = [paths.listener(path, backlog=4096) for _ in range(2)]
    way = paths.open(path, [one.getsockname() for one in listeners])

    def greet(listener):
        with suppress(OSError):
            while True:
                with listener.accept()[0] as connection, suppress(ConnectionError):
                    connection.sendall(b"x")

    for listener in listeners:
        threading.Thread(target=greet, args=(listener,), daemon=True).start()
    eventually("it is served", lambda: greeting(way), 30, 0.1)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    with ExitStack() as stack:
        clients = [stack.enter_context(way.connect()) for _ in range(3000)]

        assert Counter(client.recv(1) for client in clients) == {b"x": 3000}
    for listener in listeners:
        listener.shutdown(socket.SHUT_RDWR)
