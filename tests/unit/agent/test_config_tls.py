"""The TLS settings of a configuration, as real handshakes show them, and reloads when its files change."""

import asyncio
import os
import shutil
import ssl
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from rostra.agent.config import ConfigErrors, load
from rostra.agent.config.tls import GRPC, HTTPS
from rostra.agent.context import CurrentConfig
from rostra.agent.process import reload
from rostra.agent.wiring.listener_tls import ListenerTls
from rostra.cli.main import main
from rostra.runtime.tls.https import HttpsFiles

CERT = "dc1-server-consul-0.pem"
KEY = "dc1-server-consul-0-key.pem"
CA = "consul-agent-ca.pem"
CERTS = f'cert_file = "a/{CERT}" key_file = "a/{KEY}"'
BASE = ["-data-dir=/nonexistent/rostra", "-bind=127.0.0.1", "-node=n1", "-https-port=8501", "-grpc-tls-port=8503"]


@pytest.fixture(autouse=True)
def two_cas(tmp_path, monkeypatch):
    """Directories `a` and `b`, each with a CA, and a certificate of it for a server and for a client."""
    for name in "ab":
        (tmp_path / name).mkdir()
        monkeypatch.chdir(tmp_path / name)
        for words in (["ca", "create"], ["cert", "create", "-server"], ["cert", "create", "-cli"]):
            assert main(["tls", *words]) == 0
    monkeypatch.chdir(tmp_path)


def of(text):
    return load([*BASE, f"-hcl={text}"])


def served(text, listener=HTTPS, identity=None):
    return ListenerTls(listener, of(text), identity).context


def error_of(text):
    with pytest.raises(ConfigErrors) as raised:
        of(text)
    return str(raised.value)


def handshake(server, *, client_of="", trusts="a", tls_1_2=""):
    """Whether the server accepts a client with a certificate of that CA, or with none. `tls_1_2`: its cipher suites."""
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.load_verify_locations(f"{trusts}/{CA}")
    if client_of:
        client.load_cert_chain(f"{client_of}/dc1-cli-consul-0.pem", f"{client_of}/dc1-cli-consul-0-key.pem")
    if tls_1_2:
        client.maximum_version = ssl.TLSVersion.TLSv1_2
        client.set_ciphers(tls_1_2)
    up = ssl.MemoryBIO()
    down = ssl.MemoryBIO()
    ends = client.wrap_bio(down, up, server_hostname="localhost"), server.wrap_bio(up, down, server_side=True)
    try:
        for end in ends * 3:
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    except ssl.SSLError:
        return False
    return all(end.version() for end in ends)


def accepted(server):
    return [name for name in ("", "a", "b") if handshake(server, client_of=name)]


def test_defaults_apply_to_both_ports_and_each_port_can_override_them():
    defaults = f'defaults {{ {CERTS} ca_file = "a/{CA}" verify_incoming = true verify_outgoing = true }}'
    assert accepted(served(f"tls {{ {defaults} }}")) == accepted(served(f"tls {{ {defaults} }}", GRPC)) == ["a"]
    text = f'tls {{ grpc {{ ca_file = "b/{CA}" }} https {{ verify_incoming = false }} {defaults} }}'
    assert accepted(served(text)) == ["", "a", "b"]
    assert accepted(served(text, GRPC)) == ["b"]


def test_grpc_serves_its_own_certificate_or_else_that_of_https():
    https = f"tls {{ https {{ {CERTS} }} }}"
    assert handshake(served(https, GRPC), trusts="a")
    assert handshake(served(f"{https} tls {{ grpc {{ {CERTS.replace('a/', 'b/')} }} }}", GRPC), trusts="b")


def test_tls_grpc_without_its_port_gets_a_warning():
    (concern,) = load(["-dev", "-hcl=tls { grpc { verify_incoming = true } }"]).concerns
    assert "ports.grpc has no TLS" in concern


def test_certificate_beside_a_plain_grpc_port_gets_a_warning():
    def concerns(text):
        return load([*BASE[:3], "-grpc-port=8502", f"-hcl={text}"]).concerns

    for text in (CERTS, f"tls {{ defaults {{ {CERTS} }} }}"):
        (concern,) = concerns(text)
        assert "-grpc-port: this port has no TLS, although a certificate is set" in concern
    assert concerns(f"{CERTS} ports {{ grpc_tls = -1 }}") == concerns(f"tls {{ https {{ {CERTS} }} }}") == ()


@pytest.mark.parametrize(("listener", "port"), [(HTTPS, "https"), (GRPC, "grpc_tls")])
def test_port_that_stays_open_until_the_restart_keeps_its_tls_settings(listener, port):
    tls_block = f'tls {{ defaults {{ {CERTS} ca_file = "a/{CA}" verify_incoming = true }} }}'
    running = load([*BASE[:3], f"-hcl=ports {{ {port} = 8501 }} {tls_block}"])
    node = SimpleNamespace(cert_path=f"a/{CERT}", key_path=f"a/{KEY}", version=1, anchors_pem="")
    tls = ListenerTls(listener, running, node)
    reloaded = load(BASE[:3], running)
    tls.follow(reloaded)
    assert accepted(tls.context) == ["a"]
    assert f"ports.{port}" in reloaded.needs_restart


def test_ca_path_trusts_every_file_below_it():
    os.makedirs("cas/more")
    text = f'{CERTS} ca_path = "cas" verify_incoming = true'
    assert error_of(text).endswith("ca_path: cas: it has no CA certificates")
    shutil.copy(f"a/{CA}", "cas/a.crt")
    assert accepted(served(text)) == ["a"]
    os.symlink(f"../../b/{CA}", "cas/more/b")
    assert accepted(served(text)) == ["a", "b"]
    both = f'{text} ca_file = "b/{CA}"'
    assert accepted(served(both)) == ["b"]
    assert "ca_file takes precedence" in of(both).concerns[0]
    Path("cas/README").write_text("notes")
    assert error_of(text).endswith("cas/README: it has no certificates as PEM, DER or PKCS #7")
    assert error_of(text.replace('"cas"', '"gone"')).endswith("ca_path: gone: No such file or directory")


def test_ca_file_decides_about_clients_when_the_nodes_own_certificate_is_served():
    anchors = Path(f"a/{CA}").read_text()
    node = SimpleNamespace(cert_path=f"a/{CERT}", key_path=f"a/{KEY}", version=1, anchors_pem=anchors)
    tls = ListenerTls(HTTPS, of(""), node)
    assert accepted(tls.context) == ["", "a", "b"]
    tls.follow(of("verify_incoming = true"))
    assert accepted(tls.context) == ["a"]
    tls.follow(of(f'verify_incoming = true ca_file = "b/{CA}"'))
    assert accepted(tls.context) == ["b"]


def test_cipher_suites_restrict_tls_1_2():
    aes_128 = "ECDHE-ECDSA-AES128-GCM-SHA256"
    aes_256 = "ECDHE-ECDSA-AES256-GCM-SHA384"
    server = served(f'{CERTS} tls_cipher_suites = "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"')
    assert handshake(server, tls_1_2=aes_256) is True
    assert handshake(server, tls_1_2=aes_128) is False
    weak = f'{CERTS} tls_cipher_suites = "TLS_RSA_WITH_RC4_128_SHA"'
    assert handshake(served(weak)) is True
    assert handshake(served(weak), tls_1_2="ALL") is False
    (concern,) = of(weak).concerns
    assert concern.endswith("not offered: TLS_RSA_WITH_RC4_128_SHA; none is left, so TLS 1.3 is required")


def test_cipher_suites_of_tls_1_3_are_not_called_weak():
    assert (
        of(f'{CERTS} tls_cipher_suites = "TLS_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"').concerns == ()
    )


def test_key_that_others_can_read_gets_a_warning_and_one_that_they_can_write_is_refused():
    os.chmod(f"a/{KEY}", 0o644)
    (concern,) = of(CERTS).concerns
    assert concern.endswith(f"key_file: every user of this host can read the private key: chmod o-r a/{KEY}")
    assert of(CERTS).exposures == (concern,)
    assert handshake(served(CERTS))
    os.chmod(f"a/{KEY}", 0o646)
    assert error_of(CERTS).endswith(f"key_file: a/{KEY}: other users of this host can change it")


def test_expired_certificate_gets_a_warning_at_start_and_is_refused_by_a_reload(monkeypatch):
    expiry = HttpsFiles.expiry
    later = datetime.now(UTC) + timedelta(days=400)
    monkeypatch.setattr(HttpsFiles, "expiry", lambda files, now: expiry(files, now and later))
    running = of(CERTS)
    (warning,) = running.warnings
    assert "has expired on" in warning
    with pytest.raises(ConfigErrors, match="has expired on"):
        load([*BASE, f"-hcl={CERTS}"], running)


def test_dev_without_a_certificate_leaves_the_port_closed():
    config = load(["-dev", "-https-port=8501"])
    assert config.https_port == -1
    assert len(config.concerns) == 1


async def until(look):
    async with asyncio.timeout(10):
        while not look():
            await asyncio.sleep(0.005)


async def test_auto_reload_follows_certificates_cas_and_configuration_files(monkeypatch):
    monkeypatch.setattr(reload, "POLL_S", 0.005)
    failures = []
    log = SimpleNamespace(err=lambda _, reason: failures.append(reason), info=lambda *_, **__: None)
    monkeypatch.setattr(reload, "log", log)
    os.mkdir("conf")
    os.mkdir("cas")
    shutil.copy(f"a/{CA}", "cas/a.pem")
    shutil.copytree("a", "live")
    Path("conf/tls.hcl").write_text(CERTS.replace("a/", "live/") + ' ca_path = "cas" verify_incoming = true')
    read = partial(load, [*BASE, "-config-dir=conf", "-auto-reload-config"])
    current_config = CurrentConfig(read())
    tls = ListenerTls(HTTPS, current_config.config, None)
    local = SimpleNamespace(over_http=tuple, readings=0, services={}, checks={})
    reloading = reload.Reload(local, current_config, read)
    reloading.parts.append(tls.follow)
    shutil.copy(f"b/{CA}", "cas/b.pem")  # before the polling begins
    polling = asyncio.create_task(reloading.when_files_change())
    try:
        await until(lambda: accepted(tls.context) == ["a", "b"])

        shutil.copy(f"b/{CERT}", "live")
        await until(lambda: any("it is not the key of the certificate" in reason for reason in failures))
        assert handshake(tls.context, client_of="a", trusts="a")
        shutil.copy(f"b/{KEY}", "live")
        await until(lambda: handshake(tls.context, client_of="a", trusts="b"))

        Path("conf/new.hcl").write_text("log_level = ")
        await until(lambda: "conf/new.hcl:1" in failures[-1])
        Path("conf/new.hcl").write_text('log_level = "debug"')
        await until(lambda: current_config.config.log_level == "debug")
    finally:
        polling.cancel()


@pytest.mark.parametrize(
    ("key", "text"),
    [
        ("verify_incoming", f'verify_incoming = true ca_file = "a/{CA}"'),
        ("tls.grpc.verify_incoming", f'tls {{ grpc {{ verify_incoming = true ca_file = "a/{CA}" }} }}'),
        ("http_config.block_endpoints", 'http_config { block_endpoints = ["/v1/kv"] }'),
        ("http_config.allow_write_http_from", 'http_config { allow_write_http_from = ["10.0.0.0/8"] }'),
        ("check_targets", 'check_targets = ["10.0.0.0/8"]'),
    ],
)
async def test_only_a_manual_reload_turns_a_restriction_off(monkeypatch, key, text):
    monkeypatch.setattr(reload, "POLL_S", 0.005)
    failures = []
    log = SimpleNamespace(err=lambda _, reason: failures.append(reason), info=lambda *_, **__: None)
    monkeypatch.setattr(reload, "log", log)
    Path("restrict.hcl").write_text(text)
    read = partial(load, [*BASE, f"-hcl={CERTS}", "-config-file=restrict.hcl", "-auto-reload-config"])
    current_config = CurrentConfig(running := read())
    reloading = reload.Reload(
        SimpleNamespace(over_http=tuple, readings=0, services={}, checks={}), current_config, read
    )
    polling = asyncio.create_task(reloading.when_files_change())
    try:
        Path("restrict.hcl").write_text("")  # as `render > restrict.hcl` leaves it if the command fails
        await until(lambda: failures or current_config.config is not running)
    finally:
        polling.cancel()
    assert current_config.config is running
    assert key in failures[0]
    assert "rostra reload" in failures[0]
    assert await reloading() != running
