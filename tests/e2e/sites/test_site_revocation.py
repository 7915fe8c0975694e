"""A deny, and the removal of an export or a peering, end a peer's calls on open connections, at both proxies."""

import http.client
import ssl
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass

import pytest

from rostra.connect import Service
from rostra.connect_proxy.snapshot import Leaf
from rostra.connect_proxy.tls import tls_context
from tests.support.mesh.connections import UPGRADE, echoes, gets_closed
from tests.support.processes import Agent, Processes, eventually
from tests.support.traffic import ONE_THREAD, App, ask, needs_envoy, over_tls, serve, write

pytestmark = [pytest.mark.slow, needs_envoy]

#: `db` speaks TCP and has the built-in proxy. `api` speaks HTTP and has Envoy.
SERVICES = ("db", "api")
WITHIN_S = 2.0


@dataclass
class Peered:
    exporter: Agent
    importer: Agent
    at: dict[str, tuple[str, int]]

    def context(self, agent: Agent) -> ssl.SSLContext:
        """Return the TLS context of the service `web` at the site of `agent`."""
        leaf = agent.api.get("/v1/agent/connect/ca/leaf/web").json()
        roots = tuple(one["RootCert"] for one in self.exporter.api.get("/v1/connect/ca/roots").json()["Roots"])
        return tls_context(ssl.PROTOCOL_TLS_CLIENT, Leaf(leaf["CertPEM"], leaf["PrivateKeyPEM"]), roots)

    def open(self, agent: Agent, service: str) -> http.client.HTTPConnection:
        """Return a connection of that site's `web` on which a request has succeeded."""
        context = self.context(agent)

        def attempt() -> http.client.HTTPConnection | None:
            connection = over_tls(self.at[service], context, service)
            return connection if is_served(connection) else connection.close()

        return eventually(f"web of {agent.name} reaches {service}", attempt, 20)

    def export(self, *services: str) -> None:
        listed = [{"Name": name, "Consumers": [{"Peer": "p"}]} for name in services]
        write(self.exporter, {"Kind": "exported-services", "Name": "default", "Services": listed})

    def intend(self, *flags: str) -> None:
        self.exporter.said("intention", "create", "-replace", *flags, "peer:p/web", "*")


def is_served(connection: http.client.HTTPConnection) -> bool:
    try:
        return ask(connection).status == 200
    except OSError, http.client.HTTPException:
        return False


@pytest.fixture(scope="module")
def peered(module_processes: Processes) -> Iterator[Peered]:
    exporter, importer = (module_processes.agent(name, "-dev", ONE_THREAD) for name in ("exporter", "importer"))
    eventually("both agents are ready", lambda: exporter.is_registered() and importer.is_registered(), 30)
    write(exporter, {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
    with closing(App(exporter.host, "db")) as db, closing(App(exporter.host, "api")) as api:
        at = {app.name: serve(exporter, app.name, app) for app in (db, api)}
        token = exporter.said("peering", "generate-token", "-name=p").split()[0]
        importer.said("peering", "establish", "-name=exporter", f"-peering-token={token}")
        yield Peered(exporter, importer, at)


def assert_ends_only_the_peers_calls(peered: Peered, withdraw: Callable[[], object]) -> None:
    peered.export(*SERVICES, "native")
    peered.intend()
    peers = [peered.open(peered.importer, name) for name in SERVICES]
    local = peered.open(peered.exporter, "db")
    peer_stream, local_stream = (peered.open(agent, "api").sock for agent in (peered.importer, peered.exporter))
    try:
        for stream in (peer_stream, local_stream):
            stream.sendall(UPGRADE + b"\r\n")
            assert stream.recv(4096).startswith(b"HTTP/1.1 101")
        withdraw()
        eventually("the peer's calls end", lambda: not any(map(is_served, peers)), WITHIN_S)
        assert is_served(local)
        assert gets_closed(peer_stream)
        assert echoes(local_stream)
        peered.open(peered.exporter, "api").close()
    finally:
        for connection in (*peers, local, peer_stream, local_stream):
            connection.close()


def test_deny_ends_calls(peered: Peered) -> None:
    assert_ends_only_the_peers_calls(peered, lambda: peered.intend("-deny"))
    explained = peered.exporter.rostra("intention", "explain", "peer:p/web", "api")
    assert explained.status == 1
    assert "peer:p/web => * (deny)" in explained.out

    def denied() -> bool:
        flows = peered.exporter.api.get("/v1/connect/flows?local&denied").json()["Flows"]
        return ("peer:p/web", "api") in {(one["Source"], one["Destination"]) for one in flows}

    eventually("the flow log names the caller's site", denied)


def test_removal_of_the_export_ends_calls(peered: Peered) -> None:
    assert_ends_only_the_peers_calls(peered, lambda: peered.export("native"))


def test_native_service_names_the_callers_site(peered: Peered) -> None:
    peered.export("native")
    peered.intend()
    context = peered.context(peered.importer)
    with Service("native", http_addr=peered.exporter.api.address) as native:
        to_server = ssl.MemoryBIO()
        to_client = ssl.MemoryBIO()
        server = native.ssl_context().wrap_bio(to_server, to_client, server_side=True)
        for end in (context.wrap_bio(to_client, to_server), server) * 2:
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
        assert native.authorize(server) == "peer:p/web"


def test_removal_of_the_last_peering_ends_calls(peered: Peered) -> None:
    assert_ends_only_the_peers_calls(peered, lambda: peered.exporter.api.request("DELETE", "/v1/peering/p"))
