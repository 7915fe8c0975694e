"""Every TLS client accepts the certificates that Go accepts, trusts the host's CAs, and says why it rejects one."""

import asyncio
import datetime
import hashlib
import http.server
import ipaddress
import os
import ssl
import threading
from collections import defaultdict
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from rostra.agent.checks import http as http_check
from rostra.agent.checks import http2
from rostra.agent.checks.spec import CheckSpec
from rostra.agent.checks.tls import AgentTls, use_agent_tls
from rostra.agent.cluster import clouds
from rostra.agent.telemetry.outbox import Collector
from rostra.cli.api import client_for
from rostra.cli.errors import Failed
from rostra.cli.jobs import handlers
from rostra.runtime.clients import client_tls
from rostra.runtime.clients.http_client import Unreachable, fetch
from rostra.runtime.network.targets import ANYWHERE

ROOT = Path(__file__).parents[4]
PEM = serialization.Encoding.PEM


def certificate(name, issuer=None, *, is_ca):
    """Without key usage and key identifiers, which Python requires by default and Go does not."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    now = datetime.datetime.now(datetime.UTC)
    day = datetime.timedelta(days=1)
    made = x509.CertificateBuilder(
        issuer.subject if issuer else subject,
        subject,
        key.public_key(),
        x509.random_serial_number(),
        now - day,
        now + day,
    ).add_extension(x509.BasicConstraints(is_ca, None), critical=True)
    if not is_ca:
        made = made.add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(name))]), False)
    pem = made.sign(issuer.key if issuer else key, hashes.SHA256()).public_bytes(PEM).decode()
    return SimpleNamespace(key=key, subject=subject, pem=pem)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    root = certificate("root", is_ca=True)
    intermediate = certificate("intermediate", root, is_ca=True)
    leaf = certificate("127.0.0.1", intermediate, is_ca=False)
    key = leaf.key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()).decode()
    chain = tmp_path_factory.mktemp("tls") / "chain.pem"
    chain.write_text(leaf.pem + intermediate.pem + key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(chain)

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.send_response(200)
            self.send_header("Content-Length", "2")
            self.end_headers()
            self.wfile.write(b"{}")

        do_POST = do_GET

        def log_message(self, *args):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as listening:
        listening.socket = context.wrap_socket(listening.socket, server_side=True)
        threading.Thread(target=listening.serve_forever, args=(0.02,), daemon=True).start()
        address = f"127.0.0.1:{listening.server_port}"
        trusted = {"root": root.pem, "intermediate": intermediate.pem, "other": certificate("other", is_ca=True).pem}
        yield SimpleNamespace(address=address, url=f"https://{address}", trusted=trusted)
        listening.shutdown()


@pytest.fixture
def host(tmp_path, monkeypatch):
    """The root directory of a host without CAs, and without the variables that name some."""
    for name in ("SSL_CERT_FILE", "SSL_CERT_DIR", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "HTTPLIB2_CA_CERTS"):
        monkeypatch.delenv(name, raising=False)
    for name in ("HOST_BUNDLES", "HOST_DIRECTORIES"):
        monkeypatch.setattr(client_tls, name, [f"{tmp_path}{path}" for path in getattr(client_tls, name)])
    use_agent_tls(AgentTls())
    handlers._tls_context.cache_clear()
    yield tmp_path
    use_agent_tls(AgentTls())
    handlers._tls_context.cache_clear()


@pytest.fixture
def trust(server, host, monkeypatch):
    """Make one certificate the host's only CA."""

    def only(name):
        monkeypatch.setenv("SSL_CERT_FILE", written(host / "ca.pem", server.trusted[name]))
        return str(host / "ca.pem")

    return only


def written(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return str(path)


def hashed_name(common_name):
    """Return the file name under which OpenSSL looks a CA up in a directory."""
    canonical = x509.Name.from_rfc4514_string(f"CN={common_name}").public_bytes()[2:]
    return hashlib.sha1(canonical).digest()[3::-1].hex() + ".0"


# Each client returns "" if its request succeeded, and otherwise the error that the user sees.


def https_check(server, ca_file):
    result = asyncio.run(http_check.run(CheckSpec("c", "c", "http", http=server.url, timeout_s=10)))
    return "" if result.status == "passing" else result.output


def h2ping_check(server, ca_file):
    """The server does not speak HTTP/2, so only a TLS error is a failure here."""
    output = asyncio.run(http2.ping(CheckSpec("c", "c", "http", h2ping=server.address, timeout_s=10))).output
    return output if "CERTIFICATE" in output else ""


def provider(server, ca_file):
    try:
        fetch(server.url, ca_file and Path(ca_file).read_text(), {}, timeout_s=30)
    except Unreachable as error:
        return str(error)
    return ""


def collector(server, ca_file, ca_pem=""):
    async def send():
        sender = Collector(lambda: ANYWHERE, ca_pem)
        try:
            await sender.post(server.url, b"{}")
        except OSError as error:
            return str(error)
        finally:
            await sender.close()
        return ""

    return asyncio.run(send())


def collector_with_ca(server, ca_file):
    return collector(server, ca_file, Path(ca_file).read_text())


def watch_handler(server, ca_file):
    return handlers.post({"path": server.url}, SimpleNamespace(at_index=1, json=b"{}"))[0]


def command_line(server, ca_file):
    try:
        client_for(defaultdict(str, {"http-addr": server.url, "ca-file": ca_file})).get("/v1/agent/self")
    except Failed as error:
        return str(error)
    return ""


def cloud_sdk(server, ca_file):
    """Each SDK loads only the file that its variable names."""
    with mock.patch.dict(os.environ), clouds.host_cas_for_sdks():
        files = {os.environ.get(name) for name in ("REQUESTS_CA_BUNDLE", "HTTPLIB2_CA_CERTS")}
        return provider(server, files.pop()) if files != {None} else "the SDKs keep their own CAs"


def ansible_module(server, ca_file):
    import runpy

    pytest.importorskip("ansible.module_utils.urls")
    api = runpy.run_path(str(ROOT / "deploy/ansible/plugins/module_utils/api.py"))
    try:
        api["Api"](server.url, ca_file=ca_file, ready_s=0).ask("GET", ["agent", "self"])
    except api["Refused"] as error:
        return str(error)
    return ""


CLIENTS = [
    https_check,
    h2ping_check,
    provider,
    collector,
    collector_with_ca,
    watch_handler,
    command_line,
    ansible_module,
]


@pytest.mark.parametrize("anchor", ["root", "intermediate"])
@pytest.mark.parametrize("client", CLIENTS)
def test_certificate_of_a_plain_private_ca_is_accepted(server, trust, client, anchor):
    assert client(server, trust(anchor)) == ""


@pytest.mark.parametrize("client", CLIENTS)
def test_certificate_of_an_unknown_ca_is_rejected_with_the_reason(server, trust, client):
    assert "unable to get local issuer certificate" in client(server, trust("other"))


@pytest.mark.parametrize(
    "path",
    [
        "etc/ssl/certs/ca-certificates.crt",
        "etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
        "etc/ssl/ca-bundle.pem",
        f"etc/ssl/certs/{hashed_name('root')}",
        f"etc/pki/tls/certs/{hashed_name('root')}",
    ],
    ids=["Debian", "RHEL", "SUSE", "directory", "directory of RHEL"],
)
@pytest.mark.parametrize("client", [https_check, provider, collector, watch_handler, command_line, cloud_sdk])
def test_client_without_a_ca_trusts_the_hosts(server, host, client, path):
    written(host / path, server.trusted["root"])
    assert client(server, "") == ""


@pytest.mark.parametrize("client", [provider, collector_with_ca, command_line])
def test_client_with_a_ca_does_not_trust_the_hosts(server, host, client):
    written(host / "etc/ssl/ca-bundle.pem", server.trusted["root"])
    assert "unable to get local issuer" in client(server, written(host / "own.pem", server.trusted["other"]))


@pytest.mark.parametrize("client", [provider, cloud_sdk])
def test_variables_replace_the_hosts_file_and_directories_separately(server, host, client, monkeypatch):
    written(host / "etc/ssl/ca-bundle.pem", server.trusted["root"])
    written(host / "etc/ssl/certs" / hashed_name("root"), server.trusted["root"])
    monkeypatch.setenv("SSL_CERT_FILE", written(host / "other.pem", server.trusted["other"]))
    assert client(server, "") == ""
    monkeypatch.setenv("SSL_CERT_DIR", f"{host}/missing:{host}/own")
    assert "unable to get local issuer" in client(server, "")
    written(host / "own" / hashed_name("root"), server.trusted["root"])
    assert client(server, "") == ""


def test_unusable_bundle_of_the_host_rejects_certificates_with_the_reason(server, host):
    written(host / "etc/ssl/ca-bundle.pem", "")
    assert "unable to get local issuer" in provider(server, "")
    assert cloud_sdk(server, "") == "the SDKs keep their own CAs"


def test_cloud_sdks_keep_the_cas_that_their_own_variables_name(server, trust, monkeypatch):
    trust("root")
    monkeypatch.setenv("CURL_CA_BUNDLE", "/own")
    monkeypatch.setenv("HTTPLIB2_CA_CERTS", "/own")
    with mock.patch.dict(os.environ), clouds.host_cas_for_sdks():
        assert "REQUESTS_CA_BUNDLE" not in os.environ
        assert os.environ["HTTPLIB2_CA_CERTS"] == "/own"


def test_bundle_for_envoy_is_the_first_that_exists(host, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", str(host / "own.pem"))
    of_rhel = written(host / "etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem", "")
    assert client_tls.host_bundle() == of_rhel
    assert written(host / "own.pem", "") == client_tls.host_bundle()


def test_certificate_for_another_name_is_rejected_with_the_reason(server, trust):
    trust("root")
    result = asyncio.run(
        http_check.run(CheckSpec("c", "c", "http", http=server.url, tls_server_name="db.example", timeout_s=10))
    )
    assert result.status == "critical"
    assert "certificate is not valid for 'db.example'" in result.output


def test_no_module_makes_a_default_context():
    parts = [part for part in (ROOT / "src/rostra").iterdir() if part.is_dir()]
    users = [file.name for part in parts for file in part.rglob("*.py") if "create_default_context" in file.read_text()]
    assert users == []
