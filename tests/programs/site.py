"""A Rostra server as a team that comes from a current Consul sets it up: default-deny ACLs, HTTPS and the mesh."""

import base64
import http.client
import json
import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from tests.programs.isolation import HOST
from tests.support.processes import REPO, ROSTRA, Answer, Done, Process, Processes, eventually, free_port, run
from tests.support.waiting import PATIENCE

#: Where install.sh puts the programs.
PREFIX = REPO / ".peers" / "programs"
#: Small programs around third-party libraries, and the lists of those libraries.
RECEIVERS = REPO / "tests" / "programs" / "receivers"
NODE = "s1"
WAIT_S = 30


def needs(*paths: str | Path) -> pytest.MarkDecorator:
    """Skip unless these files exist. Relative paths are below PREFIX."""
    missing = [str(path) for path in paths if not (PREFIX / path).exists()]
    return pytest.mark.skipif(bool(missing), reason=f"{', '.join(missing)} missing: run tests/programs/install.sh")


class Client:
    """HTTP requests to one port of HOST, with fixed headers."""

    def __init__(self, port: int, headers: Mapping[str, str] | None = None) -> None:
        self.port = port
        self._headers = dict(headers or {})

    def request(self, method: str, path: str, body: Any = None) -> Answer:
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        with closing(http.client.HTTPConnection(HOST, self.port, timeout=10 * PATIENCE)) as connection:
            connection.request(method, path, data, self._headers)
            response = connection.getresponse()
            return Answer(response.status, response.headers, response.read())

    def call(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request below /v1/ that must succeed, and return its JSON."""
        response = self.request(method, f"/v1/{path}", body)
        assert response.status < 300, f"{method} {path}: {response.status} {response.text}"
        return json.loads(response.body or "null")

    def get(self, path: str) -> Any:
        return self.call("GET", path)

    def put(self, path: str, body: Any = None) -> Any:
        return self.call("PUT", path, body)


class Site:
    """The programs use HTTPS at `address`. The test itself uses `api`: plain HTTP with the management token."""

    def __init__(self, processes: Processes, settings: Mapping[str, Any] | None = None) -> None:
        self.processes = processes
        self.directory = processes.directory
        self._programs: list[Process] = []
        # The programs see none of the caller's credentials, proxies or settings.
        kept = ("PATH", "TMPDIR", "XDG_STATE_HOME", "PYTHONUNBUFFERED", "PYTHONPATH")
        processes.env = {name: value for name, value in processes.env.items() if name in kept}
        processes.env |= {"HOME": str(self.directory), "CHECKPOINT_DISABLE": "1", "LC_ALL": "C.UTF-8"}
        self.ca_file, self.cert_file, self.key_file = (str(self.directory / f"{n}.pem") for n in ("ca", "cert", "key"))
        self._create_certificates()
        self.management_token = str(uuid4())
        self.https_port = free_port(HOST)
        self.grpc_tls_port = free_port(HOST)
        self.address = f"{HOST}:{self.https_port}"
        config = {
            **(settings or {}),
            "consul_api": "1.22",
            "encrypt": base64.b64encode(os.urandom(32)).decode(),
            "connect": {"enabled": True},
            "ports": {"https": self.https_port, "grpc_tls": self.grpc_tls_port, "grpc": -1},
            "tls": {"defaults": {"ca_file": self.ca_file, "cert_file": self.cert_file, "key_file": self.key_file}},
            "acl": {
                "enabled": True,
                "default_policy": "deny",
                "token_secrets": "sealed",
                "tokens": {"initial_management": self.management_token, "agent": self.management_token},
            },
        }
        self.agent = processes.server(NODE, f"-config-file={self.write('rostra.json', config)}", wait=False, host=HOST)
        self.api = self.client(self.management_token)
        eventually("the node is healthy", lambda: self.api.get("health/state/passing"), WAIT_S)
        eventually("the mesh has a CA", lambda: self.api.get("connect/ca/roots")["Roots"], WAIT_S)

    def client(self, token: str) -> Client:
        return Client(self.agent.ports.http, {"X-Consul-Token": token})

    def token(self, rules: Mapping[str, Any]) -> str:
        """Create a token with a policy of these rules, and return its secret."""
        policy = self.api.put("acl/policy", {"Name": uuid4().hex, "Rules": json.dumps(rules)})
        return self.api.put("acl/token", {"Policies": [{"ID": policy["ID"]}]})["SecretID"]

    def passing(self, service: str, tag: str = "") -> list[dict[str, Any]]:
        """The instances of a service whose checks all pass."""
        rows = self.api.get(f"health/service/{service}?passing" + (f"&tag={tag}" if tag else ""))
        return [row["Service"] for row in rows]

    def intention(self, source: str, destination: str, action: str) -> None:
        self.api.put(f"connect/intentions/exact?source={source}&destination={destination}", {"Action": action})

    def apply(self, *entries: Any) -> None:
        """Write configuration entries."""
        self.api.put("config/apply", {"Write": entries})

    def add_to_mesh(self, name: str, port: int, *upstreams: str) -> list[tuple[str, int]]:
        """Register a service on loopback with a sidecar, and allow it to call `upstreams`. Return their addresses."""
        ports = {upstream: free_port("127.0.0.1") for upstream in upstreams}
        for upstream in upstreams:
            self.intention(name, upstream, "allow")
        proxy = {"Upstreams": [{"DestinationName": one, "LocalBindPort": ports[one]} for one in upstreams]}
        service = {"Name": name, "Port": port, "Connect": {"SidecarService": {"Proxy": proxy}}}
        self.api.put("agent/service/register", service)
        return [("127.0.0.1", bound) for bound in ports.values()]

    def write(self, name: str, content: Any) -> Path:
        """Write a file in the site's directory: text as it is, anything else as JSON."""
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content if isinstance(content, str) else json.dumps(content))
        return path

    def web_server(self, text: str, port: int | str) -> list[str]:
        """The command line of an HTTP server whose front page is `text`."""
        root = self.write(f"www/{uuid4().hex}/index.html", text).parent
        return [sys.executable, "-m", "http.server", "--bind=0.0.0.0", f"--directory={root}", str(port)]

    def start(self, argv: Sequence[str | Path], env: Mapping[str, str] | None = None) -> Process:
        """Start a program that runs until `kill_programs`."""
        self._programs.append(self.processes.start(argv, env=env, cwd=self.directory))
        return self._programs[-1]

    def kill_programs(self) -> None:
        """Kill what `start` started. A graceful stop may wait for an agent that is stopping at the same time."""
        for program in self._programs:
            if program.popen.poll() is None:
                program.kill_tree()

    def run(self, *argv: str | Path, env: Mapping[str, str] | None = None, status: int = 0) -> Done:
        """Run a command that must exit with `status`."""
        done = run(argv, env={**self.processes.env, **(env or {})}, timeout_s=WAIT_S, cwd=self.directory)
        assert done.status == status, f"{argv}: exit status {done.status}\n{done.out}\n{done.err}"
        return done

    def rostra(self, *words: str) -> Done:
        """Run the CLI with the management token."""
        env = {"CONSUL_HTTP_ADDR": self.agent.api.address, "CONSUL_HTTP_TOKEN": self.management_token}
        return run([*ROSTRA, *words], env=self.processes.env | env, timeout_s=WAIT_S)

    def _create_certificates(self) -> None:
        request = "openssl req -x509 -nodes -days 7 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1"
        authority = "-subj /CN=test-ca -out ca.pem -keyout ca.key -addext keyUsage=critical,keyCertSign"
        server = f"-subj /CN={NODE} -out cert.pem -keyout key.pem -CA ca.pem -CAkey ca.key"
        extensions = f"-addext basicConstraints=CA:false -addext subjectAltName=IP:{HOST}"
        self.run(*f"{request} {authority}".split())
        self.run(*f"{request} {server} {extensions}".split())


def grant(policy: str, *names: str) -> dict[str, dict[str, str]]:
    """The body of an ACL rule in JSON, for these names or prefixes; without names, for the empty prefix."""
    return {name: {"policy": policy} for name in names or [""]}
