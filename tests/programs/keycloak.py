"""A real Keycloak on loopback, and a shell that runs the commands of docs/guides/keycloak.md as they are written."""

import json
import re
import shlex
import shutil
import textwrap
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from urllib.request import ProxyHandler, Request, build_opener

from tests.programs.site import WAIT_S, Site
from tests.support import maven
from tests.support.processes import REPO, ROSTRA, Process, eventually, free_port
from tests.support.waiting import PATIENCE

VERSION = "26.7.5"
PASSWORD = "pass word&1"
START_S = 150


def install() -> Path:
    """Return Keycloak's directory. It is kept between runs, because the first start builds the server."""
    archive = maven.download(f"org.keycloak:keycloak-quarkus-dist:{VERSION}:zip")
    home = maven.BUILDS / f"keycloak-{VERSION}"
    if not (home / "complete").exists():
        shutil.unpack_archive(archive, maven.BUILDS)
        for script in home.glob("bin/*.sh"):
            script.chmod(0o755)
        (home / "complete").touch()
    return home


class Keycloak:
    """A server whose data is in memory. The methods concern the guide's realm."""

    def __init__(self, site: Site, home: Path) -> None:
        self.home = home
        port = free_port("127.0.0.1")
        self.url = f"http://127.0.0.1:{port}"
        self._opener = build_opener(ProxyHandler({}))
        env = {
            "JAVA_OPTS": " ".join(maven.JVM_OPTIONS),
            "KC_BOOTSTRAP_ADMIN_USERNAME": "admin",
            "KC_BOOTSTRAP_ADMIN_PASSWORD": PASSWORD,
        }
        flags = ["--db=dev-mem", "--http-host=127.0.0.1", f"--http-port={port}"]
        process = site.start([home / "bin/kc.sh", "start-dev", *flags], env)
        eventually("Keycloak starts", lambda: process.popen.poll() is not None or self._admin_token(), START_S, 1)
        assert process.popen.poll() is None, process.log

    def log_in(self, user: str, **form: str) -> dict[str, str]:
        return self.grant(grant_type="password", username=user, password=PASSWORD, **form)

    def grant(self, realm: str = "shop", **form: str) -> dict[str, str]:
        body = urlencode({"client_id": "web", "scope": "openid"} | form).encode()
        return self._send(Request(f"{self.url}/realms/{realm}/protocol/openid-connect/token", body))

    def admin(self, method: str, path: str, body: Any = None) -> Any:
        headers = {"Authorization": f"Bearer {self._admin_token()}", "Content-Type": "application/json"}
        data = body and json.dumps(body).encode()
        return self._send(Request(f"{self.url}/admin/realms/shop/{path}", data, headers, method=method))

    def add_user(self, name: str, *, is_verified: bool) -> None:
        user = {"username": name, "firstName": name, "lastName": name, "email": f"{name}@example.com", "enabled": True}
        credentials = [{"type": "password", "value": PASSWORD}]
        self.admin("POST", "users", user | {"emailVerified": is_verified, "credentials": credentials})

    def _admin_token(self) -> str:
        return self.log_in("admin", realm="master", client_id="admin-cli")["access_token"]

    def _send(self, request: Request) -> Any:
        with self._opener.open(request, timeout=WAIT_S * PATIENCE) as response:
            return json.loads(response.read() or "null")


def steps(heading: str) -> list[str]:
    """Return the shell blocks of one section of the guide."""
    section = (REPO / "docs/guides/keycloak.md").read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return [textwrap.dedent(block) for block in re.findall(r"```sh\n(.*?) *```", section, re.DOTALL)]


class Shell:
    """The reader's shell, which keeps its variables from one command to the next."""

    def __init__(self, site: Site, keycloak: Keycloak, api_url: str) -> None:
        self._site = site
        variables = {
            "PATH": f"{keycloak.home}/bin:{site.processes.env['PATH']}",
            "CONSUL_HTTP_ADDR": site.agent.api.address,
            "CONSUL_HTTP_TOKEN": site.management_token,
            "KC_OPTS": " ".join([*maven.JVM_OPTIONS, f"-Duser.home={site.directory}"]),
            "BROWSER": "true",  # the test opens the URL
            "KEYCLOAK": keycloak.url,
            "UI": f"http://{site.agent.api.address}",
            "API": api_url,
            "PASSWORD": PASSWORD,
            "KC_CLI_PASSWORD": PASSWORD,
        }
        site.write("variables", "\n".join(f"{name}={shlex.quote(value)}" for name, value in variables.items()))

    def start(self, *blocks: str) -> Process:
        lines = [
            "set -a; . ./variables",
            f'rostra() {{ {shlex.join(ROSTRA)} "$@"; }}',
            *blocks,
            "export -p > variables",
        ]
        return self._site.start(["bash", "-euo", "pipefail", "-c", "\n".join(lines)])

    def run(self, *blocks: str) -> str:
        process = self.start(*blocks)
        process.wait(4 * WAIT_S)
        assert process.popen.returncode == 0, process.log
        return process.log
