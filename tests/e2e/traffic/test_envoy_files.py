"""Certificate, key, CA and JWKS files are followed however they are replaced, and unusable ones do no harm."""

import json
import os
import shutil
import signal
import ssl
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from tests.support.mesh.gateway_files import TRUSTING, WAIT_S, Site, issue, served, serving, site
from tests.support.mesh_entries import entry, intentions
from tests.support.processes import eventually
from tests.support.traffic import App, ask, caller, needs_envoy, over_tls, serve, status, who, write

__all__ = ["site"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]


def answers(at: Any, wanted: str | int, **headers: str) -> None:
    eventually(f"{wanted} answers", lambda: who(ask(at, **headers)) == wanted, WAIT_S, 0.2)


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


@pytest.mark.long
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


@pytest.mark.long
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


@pytest.mark.long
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


@pytest.mark.long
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
