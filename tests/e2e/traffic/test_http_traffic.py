"""With a real Envoy: optional upgrades, load balancers, affinity across splits, long streams, and HTTP/2 over TLS."""

import http.client
import socket
import ssl
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from threading import Event
from types import SimpleNamespace
from typing import Any

import pytest

from rostra.mesh.entries import key_of
from tests.support.mesh_entries import all_http, entry
from tests.support.processes import Processes, eventually, free_port
from tests.support.traffic import (
    ONE_THREAD,
    App,
    At,
    ask,
    caller,
    counted,
    example,
    needs_envoy,
    reaches,
    serve,
    who,
    write,
)

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]
GRPC = {"content_type": "application/grpc", "te": "trailers"}


@pytest.fixture(scope="module")
def site(module_processes: Processes) -> Iterator[Any]:
    agent = module_processes.dev("site", ONE_THREAD)
    plain, secured = ((agent.host, free_port(agent.host)) for _ in range(2))
    listener = {"Protocol": "http", "Services": [{"Name": "api", "Hosts": [agent.host]}]}
    listeners = [listener | {"Port": plain[1]}, listener | {"Port": secured[1], "TLS": {"Enabled": True}}]
    gateway = entry("ingress-gateway", "ingress", Listeners=listeners)
    write(agent, all_http(), entry("service-defaults", "rpc", Protocol="http2"), gateway)
    agent.api.done("/v1/agent/service/register", {"Name": "ingress", "Kind": "ingress-gateway"})
    with closing(App(agent.host, "v1")) as old, closing(App(agent.host, "v2")) as new:
        for app in (old, new):
            serve(agent, "api", app, app.name)
        api, rpc = caller(agent, "web", "api", "rpc")
        for at in (api, plain):
            reaches(at, "v1", "v2")
        yield SimpleNamespace(agent=agent, api=api, rpc=rpc, plain=plain, secured=secured)


@pytest.mark.parametrize("offer", ["TLS/1.2", "h2", "h2c", "TLS/1.2, HTTP/2.0", "websocker", "websockets"])
def test_request_that_offers_an_upgrade_is_served_without_it(site: Any, offer: str) -> None:
    for at in (site.api, site.plain):
        answer = ask(at, connection="Upgrade", upgrade=offer)
        assert answer.status == 200
        assert "upgrade" not in answer.json()["headers"]


def test_websocket_is_upgraded_in_any_letter_case(site: Any) -> None:
    handshake = {"sec_websocket_key": "A" * 22 + "==", "sec_websocket_version": "13"}
    assert ask(site.plain, "/ws", connection="Upgrade", upgrade="WebSocket", **handshake).status == 101


def test_gateway_believes_forwarded_headers_only_with_trusted_hops(site: Any) -> None:
    def scheme() -> list[str]:
        return ask(site.plain, x_forwarded_proto="https").json()["headers"]["x-forwarded-proto"]

    assert scheme() == ["http"]
    proxy = {"Config": {"envoy_gateway_trusted_hops": 1}}
    site.agent.api.done("/v1/agent/service/register", {"Name": "ingress", "Kind": "ingress-gateway", "Proxy": proxy})
    eventually("the load balancer is trusted", lambda: scheme() == ["https"])
    write(site.agent, entry("rate-limit", "ingress", Sources=[{"Name": "*", "RequestsPerSecond": 1}]))
    eventually("a client is limited", lambda: ask(site.plain, x_forwarded_for="192.0.2.1").status == 429)
    assert {ask(site.plain, x_forwarded_for=f"192.0.2.1, 192.0.2.{n}").status for n in range(2, 9)} == {200}
    site.agent.api.done("/v1/config/apply", {"Delete": ["rate-limit/ingress"]})
    reaches(site.plain, "v1", "v2")


@pytest.mark.parametrize("offered", [["h2", "http/1.1"], ["http/1.1"]])
def test_tls_listener_for_http_also_offers_http2(site: Any, offered: list[str]) -> None:
    roots = site.agent.api.get("/v1/agent/connect/ca/roots").json()["Roots"]
    context = ssl.create_default_context(cadata=roots[0]["RootCert"])
    context.check_hostname = False
    context.set_alpn_protocols(offered)
    with context.wrap_socket(socket.create_connection(site.secured, 60)) as connection:
        assert connection.selected_alpn_protocol() == offered[0]


def is_cut(at: At, ticks: int = 8) -> bool:
    """Return whether an event stream with ten ticks a second fails to arrive whole."""
    try:
        return ask(at, f"/events?{ticks}").status != 200
    except http.client.IncompleteRead:
        return True


@pytest.mark.parametrize("start", ["api", "plain"])
def test_slow_reader_gets_the_end_of_a_response_before_the_close(site: Any, start: str) -> None:
    def download(megabytes: int) -> int:
        with closing(http.client.HTTPConnection(*getattr(site, start), timeout=60)) as connection:
            connection.request("GET", f"/megabytes?{megabytes}", headers={"Connection": "close"})
            with connection.getresponse() as response:
                time.sleep(2)  # the reader's pause, which is longer than Envoy's default delay of a close
                return len(response.read()) >> 20

    sizes = range(1, 9)  # one of them fills the kernel's buffers, and ends in Envoy's
    with ThreadPoolExecutor(len(sizes)) as pool:
        assert [*pool.map(download, sizes)] == [*sizes]


def test_timeout_of_the_mesh_ends_a_stream_unless_its_service_disables_it(site: Any) -> None:
    general, own = sorted(example("Defaults for a service or the whole mesh", {'"15s"': '"300ms"'}), key=key_of)
    try:
        write(site.agent, general | {"Config": {"protocol": "http"}})
        for at in (site.api, site.plain):
            eventually("the stream is cut", partial(is_cut, at))
        assert "proxy-defaults/global sets" in site.agent.api.get("/v1/discovery-chain/api?explain").text
        write(site.agent, own)
        for at in (site.api, site.plain):
            eventually("the stream is whole", lambda at=at: not is_cut(at))
        assert "service-defaults/api sets" in site.agent.api.get("/v1/discovery-chain/api?explain").text
    finally:
        site.agent.api.done("/v1/config/apply", {"Write": [all_http()], "Delete": ["service-defaults/api"]})
        for at in (site.api, site.plain):
            eventually("the mesh has no timeout", lambda at=at: not is_cut(at))


def test_grpc_call_outlasts_the_timeout_of_the_mesh(site: Any) -> None:
    grpc = pytest.importorskip("grpc")
    has_timed_out = Event()

    def watch(request: bytes, context: Any) -> Iterator[bytes]:
        yield b"first"
        has_timed_out.wait(60)
        yield b"last"

    def has_timeout() -> bool:
        return "1s" in site.agent.said("proxy", "routes", "web").split()

    handler = grpc.method_handlers_generic_handler("rpc", {"Watch": grpc.unary_stream_rpc_method_handler(watch)})
    server = grpc.server(ThreadPoolExecutor(16), [handler])
    port = server.add_insecure_port(f"{site.agent.host}:0")
    server.start()
    serve(site.agent, "rpc", SimpleNamespace(name="rpc", host=site.agent.host, port=port))
    write(site.agent, all_http() | {"RouteDefaults": {"RequestTimeout": "1s"}})
    try:
        eventually("the mesh has a timeout", has_timeout)
        with grpc.insecure_channel("{}:{}".format(*site.rpc), [("grpc.enable_http_proxy", 0)]) as channel:
            eventually(
                "rpc responds", lambda: not ask(site.rpc, "/rpc/None", "POST", **GRPC).headers["x-rostra-reason"]
            )
            calls = [channel.unary_stream("/rpc/Watch")(b"", timeout=deadline) for deadline in (400, None)]
            assert [next(call) for call in calls] == [b"first"] * 2
            eventually("another stream is cut", partial(is_cut, site.api, ticks=30))
            has_timed_out.set()
            assert [list(call) for call in calls] == [[b"last"]] * 2
    finally:
        has_timed_out.set()
        server.stop(0)
        write(site.agent, all_http())
        eventually("the mesh has no timeout", lambda: not has_timeout())


def test_session_affinity_holds_across_a_split(site: Any) -> None:
    policies = [
        {"Field": "header", "FieldValue": "x-user", "Terminal": True},
        {"Field": "cookie", "FieldValue": "route", "CookieConfig": {"Session": True}},
    ]
    subsets = {name: {"Filter": f"Service.Meta.version == {name}"} for name in ("v1", "v2")}
    balancer = {"Policy": "ring_hash", "HashPolicies": policies}
    write(
        site.agent,
        entry("service-resolver", "api", Subsets=subsets, LoadBalancer=balancer),
        entry("service-splitter", "api", Splits=[{"ServiceSubset": name, "Weight": 50} for name in subsets]),
    )
    for at in (site.api, site.plain):
        cookie = eventually("a cookie is set", lambda at=at: ask(at).headers["set-cookie"]).partition(";")[0]
        assert len(counted(at, 20, cookie=cookie)) == 1
        assert len(counted(at, 20, x_user="ada")) == 1
        assert {who(ask(at, x_user=f"user{n}")) for n in range(30)} == {"v1", "v2"}
