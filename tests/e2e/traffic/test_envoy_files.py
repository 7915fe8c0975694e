"""Certificate, key, CA and JWKS files are followed however they are replaced, and unusable ones do no harm."""

from __future__ import annotations

import json
import os
import shutil
import signal
import ssl
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests.support.mesh_entries import all_http, entry, intentions
from tests.support.processes import ROSTRA, Agent, Process, Processes, eventually, free_port, new_host
from tests.support.traffic import ONE_THREAD, App, At, ask, caller, needs_envoy, over_tls, serve, status, who, write

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]
WAIT_S = 30
TRUSTING = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
TRUSTING.check_hostname = False
TRUSTING.verify_mode = ssl.CERT_NONE


def issue(directory: Path, days: int, key: Any = None) -> Path:
    """Write `cert` and `key` in place, always with the same mtime. `days` is the lifetime and the serial number."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string(f"CN={days}")
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), days, now - timedelta(1), now + timedelta(days))
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
    directory.mkdir(exist_ok=True)
    (directory / "cert").write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM))
    (directory / "key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    for one in (directory, *directory.iterdir()):
        one.chmod(0o755)  # Envoy has another user
        os.utime(one, (1, 1))
    return directory


def serving(directory: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "cert", directory / "key")
    context.set_ecdh_curve("prime256v1")
    return context


@dataclass
class Site:
    processes: Processes
    agent: Agent
    unit: Process
    grpc_port: int

    def gateway(self, name: str, kind: str, cwd: Path | None = None) -> At:
        """Register a gateway. With `cwd`, its Envoy is started by hand in that directory."""
        agent = self.agent
        port = free_port(agent.host)
        agent.api.done("/v1/agent/service/register", {"Name": name, "Kind": kind, "Port": port})
        if cwd:
            flags = [f"-http-addr={agent.api.address}", f"-grpc-addr={agent.host}:{self.grpc_port}"]
            flags += [f"-proxy-id={name}", f"-admin-bind={agent.host}:{free_port(agent.host)}"]
            self.processes.start([*ROSTRA, "connect", "envoy", *flags, "--", "-l", "error"], cwd=cwd)
            eventually("it connects", lambda: status(agent, name)["Engines"] == ["envoy (by hand)"], WAIT_S)
        return agent.host, port

    def edge(self, name: str, files: Path, cwd: Path | None = None) -> At:
        at = self.gateway(name, "api-gateway", cwd)
        tls = {"Certificates": [{"Kind": "file-system-certificate", "Name": name}]}
        write(
            self.agent,
            entry("file-system-certificate", name, Certificate=f"{files}/cert", PrivateKey=f"{files}/key"),
            entry("api-gateway", name, Listeners={"Name": "https", "Protocol": "http", "Port": at[1], "TLS": tls}),
            entry("http-route", name, Parents={"Name": name}, Rules={"Services": {"Name": "api"}}),
        )
        return at

    def reports(self, name: str, text: str) -> None:
        def look() -> bool:
            problems = status(self.agent, name)["Problems"]
            assert text in str(problems) if text else not problems, problems
            return True

        eventually(f"{name} reports {text or 'nothing'}", look, WAIT_S, 0.2)

    def serves(self, name: str, at: At, days: int) -> None:
        """Wait until clients get that certificate, and the metric has its expiry."""

        def measured() -> list[int]:
            lines = self.agent.api.get("/v1/agent/metrics?format=prometheus").text.splitlines()
            own = [line for line in lines if "gateway_cert_expiry{" in line and f'proxy="{name}"' in line]
            return [round(float(line.split()[-1]) / 86400) for line in own]

        eventually(f"{days} is served", lambda: served(at) == days and measured() == [days], WAIT_S, 0.2)


def served(at: At) -> int:
    with closing(over_tls(at, TRUSTING, "localhost")) as connection:
        return x509.load_der_x509_certificate(connection.sock.getpeercert(True)).serial_number


def answers(at: Any, wanted: str | int, **headers: str) -> None:
    eventually(f"{wanted} answers", lambda: who(ask(at, **headers)) == wanted, WAIT_S, 0.2)


@pytest.fixture(scope="module")
def site(module_processes: Processes) -> Iterator[Site]:
    data = module_processes.directory / "data"
    host = new_host()
    port = free_port(host)
    unit = module_processes.start([*ROSTRA, "connect", "proxies", f"-data-dir={data}", f"-bind={host}"])
    eventually("the unit runs", (data / "proxies.lock").exists, WAIT_S)
    flags = ONE_THREAD, f"-hcl=ports {{ grpc = {port} }}"
    agent = module_processes.server("s1", *flags, data_dir=data, host=host, wait=False)
    eventually("the agent is ready", agent.is_registered, WAIT_S)
    write(agent, all_http())
    with closing(App(host, "api")) as app:
        serve(agent, "api", app)
        yield Site(module_processes, agent, unit, port)


@pytest.fixture
def files() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)
        yield Path(directory)


def test_certificate_is_followed_without_closing_connections(site: Site, files: Path) -> None:
    live = files / "live"
    live.symlink_to(issue(files / "first", 3))
    at = site.edge("edge", live)
    site.reports("edge", "file-system-certificate/edge expires at")
    site.serves("edge", at, 3)
    with closing(over_tls(at, TRUSTING, "localhost")) as connection:
        answers(connection, "api")
        issue(live, 30)
        site.serves("edge", at, 30)
        shutil.copy(issue(files / "second", 40) / "cert", live)
        site.reports("edge", "does not match the key")
        site.serves("edge", at, 30)
        live.unlink()
        live.symlink_to(files / "second")
        site.serves("edge", at, 40)
        site.reports("edge", "")
        assert who(ask(connection)) == "api"


@pytest.mark.nightly
def test_previous_pair_outlasts_unusable_files_a_restart_and_a_reload(site: Site, files: Path) -> None:
    at = site.edge("kept", issue(files, 30))
    site.serves("kept", at, 30)
    issue(files, 40, rsa.generate_private_key(65537, 1024))
    site.reports("kept", f"Envoy rejected {files}/cert")
    site.serves("kept", at, 30)
    (files / "cert").unlink()
    site.reports("kept", "No such file")
    os.mkfifo(files / "cert")
    site.reports("kept", "not a regular file")
    site.agent.process.stop()
    site.processes.restart(site.agent)
    site.reports("kept", "previous version stays in service")
    name = status(site.agent, "kept")["Envoy"]["Name"]
    site.unit.send(signal.SIGHUP)
    eventually("Envoy is new", lambda: any("taken over" in one and name in one for one in site.unit.lines), WAIT_S)
    assert {served(at) for _ in range(20)} == {30}
    site.serves("kept", at, 30)
    (files / "cert").unlink()
    issue(files, 50)
    site.serves("kept", at, 50)
    site.reports("kept", "")


@pytest.mark.nightly
def test_envoy_started_by_hand_reads_its_files_again(site: Site, files: Path) -> None:
    hidden = site.edge("hidden", Path("/proc/self/cwd"), issue(files, 30))  # the agent sees other files there
    visible = site.edge("visible", files, files)
    eventually("it serves", lambda: served(hidden) == 30, WAIT_S)
    site.serves("visible", visible, 30)
    renewed = issue(files / "renewed", 40)
    (files / "cert").write_text(((renewed / "cert").read_text() * 2)[:-100])
    shutil.copy(renewed / "key", files)
    site.reports("visible", "Envoy rejected the secret")
    site.serves("visible", visible, 30)
    shutil.copy(renewed / "cert", files)
    site.serves("visible", visible, 40)
    eventually("it reads them again", lambda: served(hidden) == 40, 2 * WAIT_S, 0.5)


@pytest.mark.nightly
@pytest.mark.parametrize("name", ["managed", "manual"])
def test_terminating_gateway_follows_its_files(site: Site, files: Path, name: str) -> None:
    context = serving(issue(files / "server", 30))
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(issue(files / "client", 31) / "cert")
    ca = issue(files / "ca", 32) / "cert"
    shutil.copytree(files / "client", files / "own")
    site.gateway(name, "terminating-gateway", files if name == "manual" else None)
    (at,) = caller(site.agent, f"{name}-caller", f"{name}-far")
    link = {"Name": f"{name}-far", "CAFile": str(ca), "CertFile": f"{files}/own/cert", "KeyFile": f"{files}/own/key"}
    with closing(App(site.agent.host, "far", context)) as app:
        service = {"Service": link["Name"], "Port": app.port}
        site.agent.api.done("/v1/catalog/register", {"Node": "far", "Address": app.host, "Service": service})
        write(site.agent, entry("terminating-gateway", name, Services=[link]))
        eventually("the server is refused", lambda: "remote connection failure" in ask(at).text, WAIT_S, 0.2)
        ca.write_text("")
        site.reports(name, str(ca))
        assert who(ask(at)) == 503  # an empty CA file must not disable verification
        shutil.copy(files / "server/cert", ca)
        answers(at, "far")
        issue(files / "own", 3)
        site.reports(name, f"client/{name}-far expires at")
        app.close()
        app.start()
        assert [who(ask(at)) for _ in range(2)] == [503, 503]


@pytest.mark.nightly
def test_jwt_provider_follows_its_files(site: Site, files: Path) -> None:
    def new_key() -> tuple[Any, str]:
        key = ec.generate_private_key(ec.SECP256R1())
        public = jwt.get_algorithm_by_name("ES256").to_jwk(key.public_key(), as_dict=True)
        return {"keys": [public]}, "Bearer " + jwt.encode({"exp": time.time() + 3600}, key, "ES256")

    file = issue(files, 30) / "key"
    required = intentions("staff", web="allow") | {"JWT": {"Providers": {"Name": "sso"}}}
    write(site.agent, entry("jwt-provider", "sso", JSONWebKeySet={"Local": {"Filename": str(file)}}), required)
    (at,) = caller(site.agent, "web", "staff")
    context = serving(issue(files / "issuer", 31))
    with closing(App(site.agent.host, "staff")) as app, closing(App("127.0.0.1", "issuer", context)) as issuer:
        serve(site.agent, "staff", app)
        for _ in range(2):
            keys, token = new_key()
            file.write_text(json.dumps(keys))
            answers(at, "staff", authorization=token)
        file.write_text('{"keys": [')
        site.reports("staff", "not a complete JSON Web Key Set")
        assert who(ask(at, authorization=token)) == "staff"
        issuer.page, token = new_key()
        trust = {"TLSCertificates": {"TrustedCA": {"Filename": f"{files}/cert"}}}
        remote = {"URI": f"https://localhost:{issuer.port}/", "JWKSCluster": trust}
        write(site.agent, entry("jwt-provider", "sso", JSONWebKeySet={"Remote": remote}))
        site.reports("staff", "its certificate is not trusted")
        shutil.copy(files / "issuer/cert", files)
        answers(at, "staff", authorization=token)
