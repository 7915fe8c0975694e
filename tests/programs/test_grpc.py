"""Streams of grpcio through the built-in proxy, through Envoy sidecars, and through an API gateway with TLS."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from threading import Event

import pytest

from tests.programs.isolation import HOST
from tests.programs.site import WAIT_S
from tests.support.mesh_entries import entry
from tests.support.processes import eventually, free_port
from tests.support.traffic import needs_envoy

pytestmark = [pytest.mark.programs, needs_envoy]

#: Each is also the name of a service with that protocol.
PROTOCOLS = ("tcp", "http2", "grpc")
PATHS = (*PROTOCOLS, "gateway")
#: Longer than the default RequestTimeout of 15 s.
SILENCE_S = 16


@pytest.fixture(scope="module")
def grpc():
    return pytest.importorskip("grpc", reason="grpcio is not installed: pip install -e '.[lab]'")


@pytest.fixture(scope="module")
def server_port(site, grpc):
    """Start a server that echoes messages, fails at "fail", and is silent between the two messages of a watch."""

    def echo(messages, context):
        for message in messages:
            if message == b"fail":
                context.set_trailing_metadata([("reason", "sold out")])
                context.abort(grpc.StatusCode.FAILED_PRECONDITION, "as requested")
            yield message

    def watch(message, context):
        cancelled = Event()
        context.add_callback(cancelled.set)
        yield message
        if not cancelled.wait(SILENCE_S):
            yield b"last"

    methods = {
        "Echo": grpc.stream_stream_rpc_method_handler(echo),
        "Watch": grpc.unary_stream_rpc_method_handler(watch),
    }
    with ThreadPoolExecutor(2 * len(PATHS)) as threads:
        server = grpc.server(threads, [grpc.method_handlers_generic_handler("shop.Shop", methods)])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        yield port
        server.stop(0).wait()


def start_gateway(site):
    """Start an API gateway with a TLS listener that leads to the service `grpc`. Return its address."""
    certificate = {"Kind": "inline-certificate", "Name": "edge"}
    listener = {"Name": "rpc", "Port": free_port(HOST), "Protocol": "http", "TLS": {"Certificates": [certificate]}}
    site.apply(
        certificate | {"Certificate": Path(site.cert_file).read_text(), "PrivateKey": Path(site.key_file).read_text()},
        entry("api-gateway", "edge", Listeners=[listener]),
        entry("http-route", "rpc", Parents=[{"Name": "edge"}], Rules=[{"Services": [{"Name": "grpc"}]}]),
    )
    site.intention("edge", "grpc", "allow")
    site.api.put("agent/service/register", {"Kind": "api-gateway", "Name": "edge", "Address": HOST})
    return f"{HOST}:{listener['Port']}"


@pytest.fixture(scope="module")
def channels(site, grpc, server_port):
    """A working channel for each of PATHS."""

    def works(channel):
        call = channel.stream_stream("/shop.Shop/Echo")(iter(()), timeout=WAIT_S)
        assert call.code() == grpc.StatusCode.OK, call.details()
        return True

    for protocol in PROTOCOLS:
        site.apply(entry("service-defaults", protocol, Protocol=protocol))
        site.add_to_mesh(protocol, server_port)
    options = [("grpc.enable_http_proxy", 0), ("grpc.max_reconnect_backoff_ms", 1000)]
    upstreams = zip(PROTOCOLS, site.add_to_mesh("web", 0, *PROTOCOLS))
    channels = {name: grpc.insecure_channel(f"{host}:{port}", options) for name, (host, port) in upstreams}
    trust = grpc.ssl_channel_credentials(Path(site.ca_file).read_bytes())
    channels["gateway"] = grpc.secure_channel(start_gateway(site), trust, options)
    with ExitStack() as stack:
        for path, channel in channels.items():
            eventually(f"{path} works", partial(works, stack.enter_context(channel)), WAIT_S, 0.2)
        yield channels


@pytest.mark.parametrize("path", PATHS)
def test_bidirectional_stream_is_not_buffered_and_ends_with_the_servers_status(grpc, channels, path):
    requests = SimpleQueue()
    call = channels[path].stream_stream("/shop.Shop/Echo")(iter(requests.get, None), timeout=2 * WAIT_S)
    for message in (b"first", bytes(3 << 20), b"last"):
        requests.put(message)
        assert next(call) == message
    requests.put(b"fail")
    requests.put(None)
    assert call.code() == grpc.StatusCode.FAILED_PRECONDITION
    assert call.details() == "as requested"
    assert dict(call.trailing_metadata())["reason"] == "sold out"


def test_server_stream_with_a_later_deadline_outlives_the_request_timeout(channels):
    calls = {path: channels[path].unary_stream("/shop.Shop/Watch")(b"first", timeout=4 * WAIT_S) for path in PATHS}
    assert {path: list(call) for path, call in calls.items()} == {path: [b"first", b"last"] for path in PATHS}
