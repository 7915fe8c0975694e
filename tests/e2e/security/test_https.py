"""HTTPS with certificates from `rostra tls`, rotated while the agent runs."""

import http.client
import os
import ssl
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.hosts.tls import tls
from tests.support.processes import ROSTRA, Agent, Processes, eventually, free_port, new_host

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


def get(agent: Agent, port: int, context: ssl.SSLContext, path: str = "/v1/kv/a?raw") -> bytes:
    connection = http.client.HTTPSConnection(agent.host, port, context=context, timeout=10)
    try:
        for _ in range(3):  # the later ones are answered by what is stored
            connection.request("GET", path)
            body = connection.getresponse().read()
        return body
    finally:
        connection.close()


@pytest.fixture
def made(tmp_path: Path) -> Path:
    tls(tmp_path, "ca", "create")
    return tmp_path


def test_https_requires_a_client_certificate(made: Path, processes: Processes) -> None:
    host = new_host()
    port = free_port(host)
    tls(made, "cert", "create", "-server", f"-additional-ipaddress={host}")
    tls(made, "cert", "create", "-cli")
    files = {"cert": made / "dc1-server-consul-0.pem", "key": made / "dc1-server-consul-0-key.pem"}
    settings = made / "tls.hcl"
    common = f'key_file = "{files["key"]}"\ncert_file = "{files["cert"]}"\nca_file = "{made}/consul-agent-ca.pem"\n'
    common += 'tls { defaults { tls_min_version = "TLSv1_3" } }\n'
    settings.write_text(common)
    agent = processes.dev("dev", f"-https-port={port}", f"-config-file={settings}", host=host)
    agent.api.write_key("a", "1")
    context = ssl.create_default_context(cafile=str(made / "consul-agent-ca.pem"))
    large = os.urandom(400_000)
    with closing(http.client.HTTPSConnection(host, port, context=context, timeout=10)) as writer:
        writer.request("PUT", "/v1/kv/large", large)
        assert writer.getresponse().status == 200
    assert get(agent, port, context, "/v1/kv/large?raw") == large
    assert get(agent, port, context) == b"1"
    with pytest.raises(ssl.SSLCertVerificationError):
        get(agent, port, ssl.create_default_context())
    assert not speaks_1_2(agent, port)

    serial = certificate(agent, port, context)
    files["key"].write_text("no key")
    refused = agent.rostra("reload")
    assert refused.status == 1
    assert "dc1-server-consul-0-key.pem" in refused.err
    assert certificate(agent, port, context) == serial
    files["key"].unlink()
    files["cert"].unlink()
    tls(made, "cert", "create", "-server", f"-additional-ipaddress={host}")
    settings.write_text(common + "verify_incoming = true\n")
    agent.said("reload")
    with pytest.raises((ssl.SSLError, ConnectionError, http.client.RemoteDisconnected)):
        get(agent, port, context)
    context.load_cert_chain(made / "dc1-cli-consul-0.pem", made / "dc1-cli-consul-0-key.pem")
    eventually("a client with a certificate is admitted", lambda: get(agent, port, context) == b"1")
    assert certificate(agent, port, context) != serial

    get_a = ("kv", "get", f"-http-addr=https://{host}:{port}", f"-ca-file={made}/consul-agent-ca.pem")
    own = (f"-client-cert={made}/dc1-cli-consul-0.pem", f"-client-key={made}/dc1-cli-consul-0-key.pem")
    assert agent.said(*get_a, *own, "-tls-server-name=server.dc1.consul", "a") == "1\n"
    for flags, why in (((*own, "-tls-server-name=other"), "'other'"), ((), "-client-cert")):
        refused = agent.rostra(*get_a, *flags, "a")
        assert refused.status == 1, refused.err
        assert why in refused.err, refused.err
        assert refused.err.count("\n") == 1, refused.err


def speaks_1_2(agent: Agent, port: int) -> bool:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    try:
        certificate(agent, port, context)
    except ssl.SSLError, ConnectionError:
        return False
    return True


def certificate(agent: Agent, port: int, context: ssl.SSLContext) -> object:
    connection = http.client.HTTPSConnection(agent.host, port, context=context, timeout=10)
    connection.connect()
    try:
        return (connection.sock.getpeercert() or {}).get("serialNumber")
    finally:
        connection.close()


def test_without_files_an_agent_serves_https_with_its_nodes_certificate(processes: Processes) -> None:
    host = new_host()
    port = free_port(host)
    agent = processes.server("s1", f"-https-port={port}", '-hcl=tls_min_version = "tls13"', host=host)
    anchors = processes.directory / "s1" / "tls" / "anchors.pem"

    def trusted() -> bool:
        context = ssl.create_default_context(cafile=anchors)
        try:
            return b'"s1"' in get(agent, port, context, "/v1/agent/self")
        except ssl.SSLError:
            return False  # the cluster CA has not vouched for it yet

    eventually("the node's certificate names its address", trusted, 20)
    assert not speaks_1_2(agent, port)


def test_data_sealed_for_a_node_opens_only_with_its_key(tmp_path: Path) -> None:
    def tls(*words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return subprocess.run([*ROSTRA, "tls", *words], cwd=tmp_path, input=stdin, capture_output=True, text=True)

    tls("ca", "create", "-domain=a")
    tls("ca", "create", "-domain=b")
    (tmp_path / "token").write_text("a secret\n")
    sealed = tls("seal", "-for=a-agent-ca.pem", "token").stdout
    assert b"a secret" not in bytes.fromhex(sealed)
    assert "sealed for another node" in tls("unseal", "-key=b-agent-ca-key.pem", "copy", stdin=sealed).stderr
    assert not (tmp_path / "copy").exists()
    assert tls("unseal", "-key=a-agent-ca-key.pem", "copy", stdin=sealed).returncode == 0
    assert (tmp_path / "copy").read_text() == "a secret\n"
    assert (tmp_path / "copy").stat().st_mode & 0o777 == 0o600
