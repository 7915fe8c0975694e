"""Seeded mesh faults on one agent with ACLs: `mesh check` or `doctor` names each, and none on the healthy mesh.

The commands run in this process, which saves the start of an interpreter for each of them.
"""

import io
import json
import os
import socket
import tempfile
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from rostra.agent.proxies.xds.program import user_ids
from rostra.cli.main import main
from tests.support.hosts.doctor import write_certificate
from tests.support.mesh_entries import entry, intentions, permission
from tests.support.processes import ROSTRA, Api, Done, EchoServer, Ports, Processes, eventually, free_port, new_host
from tests.support.traffic import App, needs_envoy

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]

MANAGEMENT = str(uuid.uuid4())
SERVICES = ("web", "api", "db", "edge", "exit")


@dataclass
class Mesh:
    """web calls api over HTTP and db over TCP. The API gateway edge leads to api, and exit is a terminating gateway."""

    host: str
    api: Api
    config: Path
    files: Path
    app: App
    db: EchoServer
    ports: dict[str, int]

    def call(self, method: str, path: str, body: Any = None, token: str = MANAGEMENT) -> Any:
        answer = self.api.request(method, f"{path}{'&' if '?' in path else '?'}token={token}", body)
        assert answer.status == 200, answer.text
        return answer.json() if answer.body else None

    def token(self, rules: str) -> Any:
        policy = self.call("PUT", "/v1/acl/policy", {"Name": uuid.uuid4().hex, "Rules": rules})
        return self.call("PUT", "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})

    def register(self, name: str, port: int = 0, token: str = MANAGEMENT, **proxy: Any) -> None:
        check = {"CheckID": name, "Name": "ready", "TTL": "1h", "Status": "passing", "DisableFlapDamping": True}
        at = self.ports.setdefault(name, free_port(self.host))
        sidecar = {"Port": at, "Checks": [check], "Proxy": {"LocalServiceAddress": self.host, **proxy}}
        service = {"Name": name, "Port": port, "Connect": {"SidecarService": sidecar}}
        self.call("PUT", "/v1/agent/service/register", service, token)

    def upstream(self, name: str, port: int = 0, **more: Any) -> Any:
        port = port or free_port(self.host)
        return {"DestinationName": name, "LocalBindAddress": self.host, "LocalBindPort": port, **more}

    def certificate(self, name: str, key: str = "") -> Any:
        files = {"Certificate": f"{self.files}/{name}.pem", "PrivateKey": f"{self.files}/{key or name}.key"}
        return entry("file-system-certificate", "shop", **files)

    def entries(self) -> list[Any]:
        tls = {"Certificates": [{"Kind": "file-system-certificate", "Name": "shop"}]}
        listener = {"Name": "https", "Port": self.ports["edge"], "Protocol": "http", "TLS": tls}
        rule = {"Matches": [{"Path": {"Match": "prefix", "Value": "/shop"}}], "Services": [{"Name": "api"}]}
        return [
            entry("service-defaults", "api", Protocol="http"),
            intentions("api", web="allow", edge="allow"),
            intentions("db", web="allow"),
            self.certificate("good"),
            entry("api-gateway", "edge", Listeners=[listener]),
            entry("http-route", "shop", Parents=[{"Name": "edge"}], Hostnames=["shop.example.com"], Rules=[rule]),
            entry("terminating-gateway", "exit", Services=[{"Name": "billing"}]),
        ]

    @contextmanager
    def changed(self, *entries: Any, deleted: tuple[str, ...] = ()) -> Iterator[None]:
        self.call("PUT", "/v1/config/apply", {"Write": entries, "Delete": deleted})
        try:
            yield
        finally:
            keys = [{f"{one['Kind']}/{one['Name']}" for one in these} for these in (entries, self.entries())]
            self.call("PUT", "/v1/config/apply", {"Write": self.entries(), "Delete": sorted(keys[0] - keys[1])})

    @contextmanager
    def extra(self, token: str = MANAGEMENT, **proxy: Any) -> Iterator[None]:
        """Register the service `extra` for the time of the block."""
        self.register("extra", token=token, **proxy)
        try:
            yield
        finally:
            self.call("PUT", "/v1/agent/service/deregister/extra")
            del self.ports["extra"]

    def rostra(self, *words: str, token: str = MANAGEMENT) -> Done:
        config = [f"-config-file={self.config}"] if words[0] == "doctor" else []
        with pytest.MonkeyPatch.context() as patch, redirect_stdout(io.StringIO()) as out:
            patch.setenv("CONSUL_HTTP_ADDR", self.api.address)
            patch.setenv("CONSUL_HTTP_TOKEN", token)
            with redirect_stderr(io.StringIO()) as err:
                status = main([*words, *config])
        return Done(status, out.getvalue(), err.getvalue())

    def shows(self, command: str, label: str, name: str, text: str, token: str = MANAGEMENT) -> None:
        """Wait until the command prints this result, and has the exit status that belongs to it."""

        def look() -> bool:
            done = self.rostra(*command.split(), token=token)
            assert any(one.startswith(f"{label:<6}{name}") and text in one for one in done.out.splitlines()), done
            assert done.status == {"ok": 0, "SKIP": 3, "FAIL": 1 if command == "doctor" else 2}[label], done
            return True

        eventually(f"{command} shows {label} {name}", look, 20, 0.2)

    def wait_until_healthy(self, *services: str) -> None:
        for service in services:
            self.shows(f"mesh check {service}", "ok", "registration", service)


@pytest.fixture(scope="module")
def mesh(module_processes: Processes) -> Iterator[Mesh]:
    host = new_host()
    config = module_processes.directory / "agent.json"
    ports = Ports.free(host)
    settings = {"node_name": "n1", "server": True, "bootstrap_expect": 1, "bind_addr": host, "client_addr": host}
    settings |= {"ports": {"http": ports.http, "server": ports.server, "serf_lan": ports.serf, "dns": -1}}
    tokens = {"initial_management": MANAGEMENT, "agent": MANAGEMENT}
    settings |= {"acl": {"enabled": True, "default_policy": "deny", "tokens": tokens}, "proxy": {"envoy_threads": 1}}
    config.touch(0o600)
    config.write_text(json.dumps(settings | {"data_dir": str(module_processes.directory / "data")}))
    module_processes.start([*ROSTRA, "agent", f"-config-file={config}"])
    with tempfile.TemporaryDirectory() as name, closing(App(host, "api")) as app, closing(EchoServer(host, "db")) as db:
        files = Path(name)
        for certificate, days in (("good", (-1, 90)), ("other", (-1, 90)), ("locked", (-1, 90)), ("old", (-90, -1))):
            write_certificate(files / certificate, days)
        for one in (files, *files.iterdir()):
            one.chmod(0o755)  # Envoy runs as another user
        mesh = Mesh(host, Api(host, ports.http), config, files, app, db, {"edge": free_port(host)})
        eventually("ACLs work", lambda: mesh.call("PUT", "/v1/config/apply", {"Write": mesh.entries()}), 30)
        mesh.register("api", app.port)
        mesh.register("db", db.port)
        mesh.register("web", Upstreams=[mesh.upstream("api"), mesh.upstream("db")])
        mesh.call("PUT", "/v1/agent/service/register", {"Name": "edge", "Kind": "api-gateway"})
        gateway = {"Name": "exit", "Kind": "terminating-gateway", "Port": free_port(host)}
        mesh.call("PUT", "/v1/agent/service/register", gateway)
        mesh.call("PUT", "/v1/agent/service/register", {"Name": "billing", "Address": host, "Port": db.port})
        mesh.wait_until_healthy(*SERVICES)
        yield mesh


def assert_no_fault(mesh: Mesh) -> None:
    mesh.wait_until_healthy(*SERVICES)

    def look() -> bool:
        findings = json.loads(mesh.rostra("doctor", "-format=json").out)["Findings"]
        # The speed of the test machine's disk is not the subject here.
        bad = [one for one in findings if (one["Status"] == "fault" or one["Skipped"]) and one["Name"] != "disk-sync"]
        assert not bad, bad
        assert {"agent-token", "agent-rights", "envoy"} <= {f["Name"] for f in findings if f["Status"] == "healthy"}
        return True

    eventually("doctor runs all its tests, and they pass", look, 20)


def test_a_healthy_mesh_has_no_fault_and_real_traffic_shows_it(mesh: Mesh) -> None:
    assert_no_fault(mesh)
    mesh.shows("mesh check web", "ok", "request to api", "GET / returned 200 from the application")
    mesh.shows("mesh check web", "ok", "request to db", "the application sent data")
    mesh.shows("mesh check db", "ok", "inbound listener", "valid mesh certificate of db")
    mesh.shows("mesh check exit", "ok", "listener", "valid mesh certificate of billing")
    found = "GET /shop (Host: shop.example.com) returned 200 from the application"
    mesh.shows("mesh check edge api", "ok", "listener", found)
    assert set(mesh.app.seen) == {"/", "/shop"}


def test_a_service_without_a_port_is_healthy_behind_envoy(mesh: Mesh) -> None:
    with (
        mesh.changed(intentions("db", web="allow", extra="allow")),
        mesh.extra(Config={"engine": "envoy"}, Upstreams=[mesh.upstream("db")]),
    ):
        mesh.shows("mesh check extra", "ok", "request to db", "the application sent data")


# -- faults ------------------------------------------------------------------------------------------------------------

Seed = Callable[[Mesh], Iterator[None]]
FAULTS: dict[str, tuple[Callable[[Mesh], AbstractContextManager[None]], tuple[tuple[str, str, str], ...]]] = {}


def fault(*expected: tuple[str, str, str]) -> Callable[[Seed], None]:
    """Declare a fault. Each expectation is a command, the test that must fail, and a part of its message."""

    def add(seed: Seed) -> None:
        FAULTS[seed.__name__] = contextmanager(seed), expected

    return add


@fault(("mesh check wep", "registration", 'did you mean "web"'))
def unregistered_service(mesh: Mesh) -> Iterator[None]:
    yield


@fault(("mesh check web cache", "upstream", "has no upstream named cache"))
def undeclared_upstream(mesh: Mesh) -> Iterator[None]:
    yield


@fault(("mesh check web", "intention web => db", "no intention allows it"))
def missing_intention(mesh: Mesh) -> Iterator[None]:
    with mesh.changed(deleted=("service-intentions/db",)):
        yield


@fault(("mesh check edge", "intention edge => api", "denied by an intention"))
def denied_gateway(mesh: Mesh) -> Iterator[None]:
    with mesh.changed(intentions("api", web="allow", edge="deny")):
        yield


@fault(("mesh check -path=/admin web api", "request to api", "denied by web => api"))
def path_denied_by_l7_permissions(mesh: Mesh) -> Iterator[None]:
    with mesh.changed(intentions("api", web=[permission("allow", PathPrefix="/shop")], edge="allow")):
        yield


@fault(("mesh check db", "application", "connection refused"), ("mesh check web db", "request to db", "closed"))
def dead_application(mesh: Mesh) -> Iterator[None]:
    mesh.register("db", free_port(mesh.host))
    try:
        yield
    finally:
        mesh.register("db", mesh.db.port)


@fault(("mesh check extra", "request to hung", "closed without any data"))
def several_instances_that_never_respond(mesh: Mesh) -> Iterator[None]:
    """The proxy tries one after the other, so the connection outlasts a single connect timeout."""
    with ExitStack() as stack:
        for name in "abc":
            port = stack.enter_context(socket.create_server((mesh.host, 0))).getsockname()[1]
            service = {"Service": name, "Kind": "connect-proxy", "Port": port}
            service |= {"Proxy": {"DestinationServiceName": "hung"}}
            mesh.call("PUT", "/v1/catalog/register", {"Node": "far", "Address": mesh.host, "Service": service})
        stack.callback(mesh.call, "PUT", "/v1/catalog/deregister", {"Node": "far"})
        entries = entry("service-resolver", "hung", ConnectTimeout="1s"), intentions("hung", extra="allow")
        with mesh.changed(*entries), mesh.extra(Upstreams=[mesh.upstream("hung")]):
            yield


@fault(("mesh check edge", "listener", "returned 500 from the application"))
def failing_application(mesh: Mesh) -> Iterator[None]:
    mesh.app.status = lambda: 500
    try:
        yield
    finally:
        mesh.app.status = lambda: 200


@fault(("mesh check db", "health", "ready is critical"), ("mesh check web", "endpoints of db", "no healthy instance"))
def failing_health_check(mesh: Mesh) -> Iterator[None]:
    mesh.call("PUT", "/v1/agent/check/fail/db")
    try:
        yield
    finally:
        mesh.call("PUT", "/v1/agent/check/pass/db")


@fault(("mesh check web", "endpoints of api", "no healthy instance of v9.api"))
def subset_without_instances(mesh: Mesh) -> Iterator[None]:
    subsets = {"v9": {"Filter": "Service.Meta.version == v9"}}
    with mesh.changed(entry("service-resolver", "api", Subsets=subsets, DefaultSubset="v9")):
        yield


@fault(("mesh check extra", "query near", "no such prepared query"))
def missing_prepared_query(mesh: Mesh) -> Iterator[None]:
    with mesh.extra(Upstreams=[mesh.upstream("near", DestinationType="prepared_query")]):
        yield


@fault(("mesh check extra", "token", "the proxy is closed"), ("doctor", "proxy-tokens", "extra-sidecar-proxy"))
def deleted_token(mesh: Mesh) -> Iterator[None]:
    token = mesh.call("PUT", "/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "extra"}]})
    with mesh.extra(token["SecretID"]):
        mesh.shows("mesh check extra", "ok", "inbound listener", "extra")
        mesh.call("DELETE", f"/v1/acl/token/{token['AccessorID']}")
        yield


@fault(("doctor", "agent-rights", "lacks service:write on reports"))
def service_token_without_permission(mesh: Mesh) -> Iterator[None]:
    before = mesh.config.read_text()
    token = mesh.token('node_prefix "" { policy = "read" }')["SecretID"]
    mesh.config.write_text(json.dumps(json.loads(before) | {"services": [{"name": "reports", "token": token}]}))
    try:
        yield
    finally:
        mesh.config.write_text(before)


@fault(("mesh check extra", "certificate", "no proxy has requested one"), ("doctor", "proxies", "nothing listens"))
def proxy_that_was_never_started(mesh: Mesh) -> Iterator[None]:
    with mesh.extra(Config={"supervise": False}):
        yield


@fault(("mesh check extra", "request to db", f"(pid {os.getpid()}), not by the proxy"))
def upstream_port_in_use_by_another_program(mesh: Mesh) -> Iterator[None]:
    with closing(EchoServer(mesh.host, "other")) as other, mesh.changed(intentions("db", web="allow", extra="allow")):
        with mesh.extra(Upstreams=[mesh.upstream("db", other.port)]):
            yield
        assert other.accepted == 0


@fault(("mesh check extra", "configuration", "already in use"), ("doctor", "envoy", "Envoy rejected the listener"))
def listener_rejected_by_envoy(mesh: Mesh) -> Iterator[None]:
    with (
        socket.create_server((mesh.host, 0)) as taken,
        mesh.extra(Upstreams=[mesh.upstream("api", taken.getsockname()[1])]),
    ):
        yield


@fault(("mesh check edge", "configuration", "shop expired at"), ("doctor", "envoy", "shop expired at"))
def expired_gateway_certificate(mesh: Mesh) -> Iterator[None]:
    with mesh.changed(mesh.certificate("old")):
        yield


@fault(("mesh check edge", "configuration", "Envoy rejected the secret"), ("doctor", "envoy", "KEY_VALUES_MISMATCH"))
def key_of_another_certificate(mesh: Mesh) -> Iterator[None]:
    with mesh.changed(mesh.certificate("good", key="other")):
        yield


@fault(("mesh check edge", "configuration", "missing.key"))
def missing_key_file(mesh: Mesh) -> Iterator[None]:
    with mesh.changed(mesh.certificate("good", key="missing")):
        yield


@fault(("mesh check edge", "listener", "has no route to a service"))
def gateway_without_a_route(mesh: Mesh) -> Iterator[None]:
    with mesh.changed(deleted=("http-route/shop",)):
        yield


@fault(("mesh check exit", "endpoints of legacy", "no healthy instance"))
def external_service_without_instances(mesh: Mesh) -> Iterator[None]:
    with mesh.changed(entry("terminating-gateway", "exit", Services=[{"Name": "billing"}, {"Name": "legacy"}])):
        yield


@pytest.mark.parametrize("name", FAULTS)
def test_a_seeded_fault_is_named(mesh: Mesh, name: str) -> None:
    seed, expected = FAULTS[name]
    with seed(mesh):
        for command, test, text in expected:
            mesh.shows(command, "FAIL", test, text)
    mesh.wait_until_healthy(*(one for one in SERVICES if one in expected[-1][0].split() + expected[0][0].split()))


def test_an_unreadable_key_is_named_with_file_and_uid_and_is_read_again(mesh: Mesh) -> None:
    key = mesh.files / "locked.key"
    key.chmod(0)
    with mesh.changed(mesh.certificate("locked")):
        said = f"{key}. The file must exist and be readable by uid {user_ids()[0]}"
        # The check appears only if the error outlasts several retries. Envoy would acknowledge an identical one.
        eventually("a check reports the problem", lambda: said in str(mesh.call("GET", "/v1/agent/checks")), 20)
        mesh.shows("mesh check edge", "FAIL", "configuration", said)
        mesh.shows("doctor", "FAIL", "envoy", said)
        status = mesh.rostra("proxy", "status")
        assert status.status == 2
        assert said in status.out
        key.chmod(0o644)
        mesh.shows("mesh check edge", "ok", "listener", "TLS handshake completed")


# -- what cannot be tested or seen -------------------------------------------------------------------------------------


def test_without_service_write_no_traffic_is_sent_and_the_verdict_is_incomplete(mesh: Mesh) -> None:
    reader = mesh.token('service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }')["SecretID"]
    mesh.wait_until_healthy("web", "edge")
    before = mesh.app.seen.total()
    mesh.shows("mesh check web", "SKIP", "request to api", "service:write on web", token=reader)
    report = json.loads(mesh.rostra("mesh", "check", "edge", "-format=json", token=reader).out)
    assert report["Healthy"] is False
    assert report["Verdict"] == "incomplete"
    assert mesh.app.seen.total() == before


def test_a_denied_default_path_is_skipped(mesh: Mesh) -> None:
    with mesh.changed(intentions("api", web=[permission("allow", PathPrefix="/shop")], edge="allow")):
        mesh.shows("mesh check web", "SKIP", "request to api", "did not reach the application")
        mesh.shows("mesh check -path=/shop web", "ok", "request to api", "returned 200")


def test_what_acls_hide_is_not_reported_as_absent(mesh: Mesh) -> None:
    blind = mesh.token('key "x" { policy = "read" }')["SecretID"]
    for token, said in (("", "no token was given"), (blind, "results were filtered by ACLs")):
        for command in ("members", "catalog services", "intention list", "proxy status"):
            assert mesh.rostra(*command.split(), token=token).err.count(said) == 1, command
        mesh.shows("mesh check web", "SKIP", "registration", "that the token may read", token=token)
    expected = "SKIP  proxies            the token may not read all services"
    if os.geteuid() == 0:  # nothing of its own host is hidden from root
        expected = "ok    proxies "
    eventually("doctor says so", lambda: expected in mesh.rostra("doctor", f"-token={blind}").out, 20)
    members = mesh.rostra("members", "-detailed")
    assert members.err == ""
    assert "acls=1" in members.out
    assert "rostra=0." in members.out


def test_doctor_tests_the_tokens_if_the_flag_names_this_agent_and_says_why_not_otherwise(mesh: Mesh) -> None:
    def agent_token(address: str) -> Any:
        findings = json.loads(mesh.rostra("doctor", f"-http-addr={address}", "-format=json").out)["Findings"]
        return next(one for one in findings if one["Name"] == "agent-token")

    eventually("the test runs", lambda: agent_token(mesh.api.address)["Status"] == "healthy", 20)
    assert agent_token(f"{mesh.host}:{free_port(mesh.host)}")["Skipped"]


def test_no_fault_remains(mesh: Mesh) -> None:
    assert_no_fault(mesh)
