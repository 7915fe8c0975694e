"""A real Vault in development mode on loopback. Tests that use it are skipped if `vault` is not on the PATH."""

import http.client
import json
import shutil
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from tests.support.processes import eventually, free_port, new_host

TEN_YEARS = "87600h"


class RealVault:
    def __init__(self, directory: Path, tls: bool) -> None:
        self.host = new_host()
        self.port = free_port(self.host)
        self.root_token = f"root-{uuid4().hex}"
        self.address = f"{'https' if tls else 'http'}://{self.host}:{self.port}"
        #: With TLS, the CA of Vault's certificate, which is for `localhost` and `host`.
        self.ca_file = directory / "vault-ca.pem"

    def call(self, method: str, path: str, body: Any = None, token: str = "") -> Any:
        if self.address.startswith("https"):
            context = ssl.create_default_context(cafile=self.ca_file)
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT
            connection = http.client.HTTPSConnection(self.host, self.port, timeout=30, context=context)
        else:
            connection = http.client.HTTPConnection(self.host, self.port, timeout=30)
        with closing(connection):
            headers = {"X-Vault-Token": token or self.root_token}
            connection.request(method, f"/v1/{path}", body and json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
        assert response.status < 300, text
        return json.loads(text) if text.startswith("{") else text

    def write(self, path: str, /, **body: Any) -> Any:
        return self.call("POST", path, body or None)

    def mount(self, max_lease_ttl: str = TEN_YEARS) -> str:
        """Mount an empty PKI engine, and return its path."""
        path = f"pki-{uuid4().hex[:8]}"
        self.write(f"sys/mounts/{path}", type="pki", config={"max_lease_ttl": max_lease_ttl})
        return path

    def mount_with_root(self, max_lease_ttl: str = TEN_YEARS) -> tuple[str, str]:
        """Return the path of a new PKI engine, and its root."""
        path = self.mount(max_lease_ttl)
        return path, self.new_root(path)

    def new_root(self, path: str) -> str:
        """Generate a root and make it the default issuer."""
        endpoint = f"{path}/root"
        root = self.write(f"{endpoint}/rotate/internal", common_name=uuid4().hex, key_type="ec", ttl=TEN_YEARS)["data"]
        self.write(f"{endpoint}/replace", default=root["issuer_id"])
        return root["certificate"] + "\n"

    def policy(self, capabilities: dict[str, str]) -> str:
        name = uuid4().hex
        rules = {path: {"capabilities": words.split()} for path, words in capabilities.items()}
        self.write(f"sys/policies/acl/{name}", policy=json.dumps({"path": rules}))
        return name

    def documented_policy(self, path: str) -> str:
        """The policy that docs/operate/mesh-ca.md gives for a mount that exists."""
        return self.policy({f"{path}/root/sign-intermediate": "update", f"{path}/root/sign-self-issued": "update sudo"})

    def token(self, policy: str, period: str = "1h") -> str:
        return self.write("auth/token/create", policies=[policy], period=period)["auth"]["client_token"]


@contextmanager
def real_vault(directory: Path, *, tls: bool = False) -> Iterator[RealVault]:
    program = shutil.which("vault")
    if program is None:
        pytest.skip("vault is not on the PATH")
    vault = RealVault(directory, tls)
    argv = [program, "server", "-dev", "-dev-no-store-token", "-dev-no-kv", f"-dev-root-token-id={vault.root_token}"]
    argv += [f"-dev-listen-address={vault.host}:{vault.port}"]
    argv += ["-dev-tls", f"-dev-tls-cert-dir={directory}"] if tls else []
    with (directory / "vault.log").open("w") as log:
        process = subprocess.Popen(argv, env={"HOME": str(directory)}, stdout=log, stderr=log)
    try:
        eventually("Vault starts", lambda: vault.call("GET", "sys/mounts"), 60)
        yield vault
    finally:
        process.kill()
        process.wait()
