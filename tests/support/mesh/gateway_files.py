"""A site whose Envoys read certificates, keys and CAs from files."""

import os
import ssl
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests.support.mesh_entries import all_http, entry
from tests.support.processes import ROSTRA, Agent, Process, Processes, eventually, free_port, new_host
from tests.support.traffic import ONE_THREAD, App, At, over_tls, serve, status, write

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
