"""A client that cancels calls harms no other call, and its cancellations are no failures. The client is grpcio."""

import asyncio
import struct
import threading
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, suppress
from queue import SimpleQueue
from types import SimpleNamespace

import pytest
from google.protobuf.wrappers_pb2 import BytesValue
from grpclib.const import Status
from grpclib.exceptions import GRPCError

from tests.support.collector import Collector
from tests.support.everyday_traffic import ECHO_METHOD, GrpcEcho
from tests.support.mesh_entries import entry
from tests.support.processes import eventually, free_port, run
from tests.support.traffic import ONE_THREAD, caller, flow, needs_envoy, serve, status, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]
#: Fewer than the 100 streams of one connection, so that all clients share a connection between proxies.
AT_ONCE = 50
TIMEOUT_S = 120
REFUSED = "/v1/internal/refused-traffic"
ECHO, SILENT, WATCH, FAIL = (BytesValue(value=word).SerializeToString() for word in (b"e", b"s", b"w", b"f"))


class Server(GrpcEcho):
    """Holds a call open after `SILENT` and `WATCH`, and returns every message except `SILENT`."""

    def __init__(self, host):
        super().__init__(host)
        self.held = threading.Semaphore(0)

    async def _echo(self, stream):
        async for message in stream:
            request = message.SerializeToString()
            if request != SILENT:
                await stream.send_message(message)
            if request == FAIL:
                raise GRPCError(Status.UNKNOWN)
            if request in (SILENT, WATCH):
                self.held.release()
                await asyncio.Future()


class Client:
    """A client with a connection of its own."""

    def __init__(self, at, server):
        self._grpc = pytest.importorskip("grpc")
        self._server = server
        options = {
            "grpc.enable_http_proxy": 0,
            "grpc.use_local_subchannel_pool": 1,
            "grpc.max_reconnect_backoff_ms": 200,
            "grpc.enable_retries": 0,
        }
        self._channel = self._grpc.insecure_channel("{}:{}".format(*at), list(options.items()))
        self._start = self._channel.unary_stream(ECHO_METHOD)

    def close(self):
        self._channel.close()

    def call(self, request=ECHO, timeout_s=TIMEOUT_S):
        """Return the name of a call's status."""
        call = self._start(request, timeout_s)
        with suppress(self._grpc.RpcError):
            list(call)
        return call.code().name

    def cancel(self, request, count=AT_ONCE):
        """Start calls, and cancel them when the server has them all. Return their statuses."""
        calls = [self._start(request, TIMEOUT_S) for _ in range(count)]
        for call in calls:
            while not (self._server.held.acquire(timeout=0.1) or call.done()):
                continue
        for call in calls:
            if request == WATCH:
                with suppress(self._grpc.RpcError):
                    next(call)
        for call in calls:
            call.cancel()
        return Counter(call.code().name for call in calls)

    @contextmanager
    def stream(self):
        """Open a stream, and yield a function that returns whether it still works."""
        requests = SimpleQueue()
        call = self._channel.stream_stream(ECHO_METHOD)(iter(requests.get, None))

        def works():
            requests.put(ECHO)
            with suppress(self._grpc.RpcError):
                return next(call) == ECHO
            return False

        try:
            assert works()
            yield works
        finally:
            requests.put(None)


@pytest.fixture(scope="module")
def site(module_processes):
    pytest.importorskip("grpc")
    agent = module_processes.dev("site", ONE_THREAD)
    gateways = {name: (agent.host, free_port(agent.host)) for name in ("edge", "other-edge")}
    listener = {"Protocol": "grpc", "Services": [{"Name": "rpc", "Hosts": ["*"]}]}
    write(
        agent,
        *(entry("service-defaults", name, Protocol="grpc") for name in ("rpc", "outer", "counted")),
        *(entry("ingress-gateway", name, Listeners=[listener | {"Port": at[1]}]) for name, at in gateways.items()),
        entry("terminating-gateway", "egress", Services=[{"Name": "outer"}]),
    )
    with closing(Server(agent.host)) as server, closing(Collector(agent.host)) as collector:
        only_failures = {"Enabled": True, "Sampling": 0, "Slow": 0}
        backend = {"OTLP": collector.url}
        write(
            agent, entry("telemetry", "global", Backend=backend), entry("telemetry", "counted", Tracing=only_failures)
        )
        serve(agent, "rpc", server)
        serve(agent, "counted", SimpleNamespace(name="counted", host=server.host, port=server.port))
        for service in (
            *({"Name": name, "Kind": "ingress-gateway"} for name in gateways),
            {"Name": "egress", "Kind": "terminating-gateway", "Port": free_port(agent.host)},
            {"Name": "outer", "Port": server.port},
        ):
            agent.api.done("/v1/agent/service/register", service)
        upstreams = caller(agent, "web", "rpc", "outer", "counted")
        addresses = dict(zip(("sidecars", "terminating gateway", "counted"), upstreams)) | gateways
        yield SimpleNamespace(agent=agent, server=server, collector=collector, addresses=addresses)


@pytest.fixture
def connect(site):
    def connected(path):
        client = stack.enter_context(closing(Client(site.addresses[path], site.server)))
        eventually(f"a call through {path} succeeds", lambda: client.call() == "OK", 20)
        return client

    with ExitStack() as stack:
        yield connected


@pytest.mark.parametrize(
    ("path", "count"),
    [("sidecars", 1500), ("terminating gateway", 1500), pytest.param("sidecars", 10_000, marks=pytest.mark.long)],
)
def test_cancelled_calls_end_no_other_stream_or_call(connect, path, count):
    client = connect(path)
    other = connect(path)
    statuses = Counter()
    with client.stream() as own_stream_works, other.stream() as other_stream_works:
        for request in (SILENT, WATCH):
            for _ in range(count // 2 // AT_ONCE):
                statuses += client.cancel(request)
                assert own_stream_works(), statuses
                assert other_stream_works(), statuses
                assert other.call() == "OK"
    assert statuses == {"CANCELLED": count}


def test_clients_of_a_gateway_do_not_notice_the_cancellations_of_others(connect):
    other = connect("edge")
    with other.stream() as stream_works:
        for _ in range(8):
            client = connect("edge")
            for _ in range(4):
                assert client.cancel(SILENT) == {"CANCELLED": AT_ONCE}
                assert stream_works()
                assert other.call() == "OK"


def test_cancelled_call_is_no_failure_but_a_missed_deadline_is(site, connect):
    client = connect("counted")
    client.cancel(SILENT, 2)
    client.cancel(WATCH, 3)
    assert client.call(FAIL) == "UNKNOWN"
    assert client.call(SILENT, timeout_s=5) == "DEADLINE_EXCEEDED"
    assert site.server.held.acquire(timeout=TIMEOUT_S)
    for by in ("destination", "decision"):  # as the source and as the destination count
        query = f"destination=counted&by={by}"
        # The missed deadline has the class `failed` or `5xx`, depending on whose timer expires first.
        flow(site.agent, query, Failed=2)
        flow(site.agent, f"{query},class", Class="cancelled", Requests=5, Failed=0, Success=1)
    spans = site.collector.spans
    eventually("the missed deadline has a span", lambda: any(span.duration_us > 4e6 for span in spans), 20)
    assert [span.is_error for span in spans] == [True, True]


def test_missed_deadlines_eject_no_instance(site, connect):
    """The server reports its deadline as an error. curl has no timer of its own, like a client whose timer is late."""
    connect("sidecars")
    url = "http://{}:{}".format(*site.addresses["sidecars"]) + ECHO_METHOD
    headers = ["-Hcontent-type: application/grpc", "-Hte: trailers", "-Hgrpc-timeout: 100m"]
    curl = ["curl", "-si", "--noproxy", "*", "--http2-prior-knowledge", *headers, "--data-binary", "@-", url]
    for _ in range(8):
        assert "grpc-status: 4" in run(curl, stdin=struct.pack("!xI", len(SILENT)) + SILENT).out
    while site.server.held.acquire(blocking=False):
        continue

    def counts(name):
        lines = site.agent.api.get("/v1/agent/metrics/proxies").text.splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(name + "{") and '"web"' in line)

    eventually("the calls are counted", lambda: counts("envoy_cluster_upstream_rq_total") >= 8, 20)
    assert counts("envoy_cluster_outlier_detection_ejections_enforced_total") == 0


@pytest.mark.alone  # Envoy's limits are rates
@pytest.mark.parametrize(("gateway", "message"), [("edge", WATCH), ("other-edge", SILENT)], ids=["late", "early"])
def test_gateway_closes_only_the_connection_that_cancels_too_many_calls(site, connect, gateway, message):
    def reported():
        return [one for one in site.agent.api.get(REFUSED).json()["Problems"] if one["ServiceID"] == gateway]

    client = connect(gateway)
    other = connect(gateway)
    eventually("the gateway has no problem", lambda: not reported(), 20)
    with client.stream() as own_stream_works, other.stream() as other_stream_works:
        for _ in range(10_000 // AT_ONCE):
            client.cancel(message)
            assert other_stream_works()
            assert other.call() == "OK"
            if not own_stream_works():
                break
        assert not own_stream_works()
    (warning,) = eventually("the leader lists the gateway", reported, 20)
    assert warning["Status"] == "warning"
    assert 'the limit "cancelled streams"' in warning["Problem"]
    assert [one["Limit"] for one in status(site.agent, gateway)["LimitsReached"]] == ["cancelled streams"]
    assert status(site.agent, gateway)["Problems"] == []
