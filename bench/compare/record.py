"""Record the requests that Vault or Nomad sends to a Consul agent, into bench/compare/recordings/.

    python -m bench.compare.record vault nomad

Needs `consul` and the program itself, and root for Nomad. All of them run in a network namespace with no route out.
"""

import argparse
import http.client
import json
import re
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from random import Random
from typing import Any

from bench.compare import programs, recording, vault
from bench.compare.cluster import PATIENCE_S
from bench.compare.daemon import daemon
from bench.compare.loads import Request, put_json
from bench.compare.recording import Recorded
from bench.processes import HTTP, Failure, eventually, guarded
from tests.programs.nomad import CONTAINED, PREPARE, SECOND, task
from tests.support.isolation import is_isolated, isolate

HOST = "127.0.0.1"
RECORDER_PORT = 8501
NOMAD_PORT = 4646
_SECRETS = 4
_INSTANCES = 3
_QUIET_S = 3
#: UUIDs, hashes and encrypted names.
_GENERATED = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9A-Za-z]{40,}")
#: Blocking queries and session renewals follow a clock, not the work.
_PERIODIC = re.compile(r"[?&]index=|^/v1/session/")


class _Recorder(BaseHTTPRequestHandler):
    """Passes each request to the agent, and notes it unless it failed."""

    protocol_version = "HTTP/1.1"
    seen: list[Recorded] = []

    def forward(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        try:
            response, content = _send(HTTP, Request(self.command, self.path, body))
        except ConnectionError:  # the agent was stopped during a blocking query
            self.close_connection = True
            return
        if not _PERIODIC.search(self.path) and response.status < 500:
            self.seen.append(Recorded(self.command, self.path, response.status, without_values(self.path, body)))
        self.send_response(response.status)
        for name, value in response.getheaders():
            if name.startswith("X-Consul"):
                self.send_header(name, value)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_PUT = do_DELETE = forward

    def log_message(self, *_: Any) -> None:
        pass


def main() -> int:
    recorders = {"vault": _record_vault, "nomad": _record_nomad}
    parser = argparse.ArgumentParser(prog="python -m bench.compare.record", description=__doc__)
    parser.add_argument("programs", nargs="+", choices=recorders)
    names = parser.parse_args().programs
    isolate()
    if not is_isolated():
        raise Failure("cannot create a network namespace: allow user namespaces, or run as root")
    for name in names:
        with tempfile.TemporaryDirectory(prefix="rostra-record-") as directory, _recorded_agent(Path(directory)):
            requests = with_id_placeholders(recorders[name](Path(directory)))
        recording.write(name, requests)
        print(f"{len(requests)} requests of {programs.version(programs.find(name))}")
    return 0


def without_values(path: str, body: bytes) -> str:
    """Return a request's body with only the sizes of the values that it stores."""
    if not body:
        return ""
    if path.startswith("/v1/kv/"):
        return f"<value{len(body)}>"
    compact = json.dumps(json.loads(body), separators=(",", ":"))
    return re.sub(r'"Value":"([^"]+)"', lambda found: f'"Value":"<value{len(found[1])}>"', compact)


def with_id_placeholders(requests: Sequence[Recorded]) -> list[Recorded]:
    """Replace each generated ID with a placeholder, the same one wherever the ID occurs."""
    ids: dict[str, str] = {}

    def mask(text: str) -> str:
        return _GENERATED.sub(lambda found: ids.setdefault(found[0], f"<id{len(ids) + 1}>"), text)

    return _mapped(mask, requests)


@contextmanager
def _recorded_agent(directory: Path) -> Iterator[None]:
    command = [programs.find("consul"), "agent", "-dev", "-node=recorder", "-hcl=disable_update_check=true"]
    with daemon(command, directory / "consul.log"), ThreadingHTTPServer((HOST, RECORDER_PORT), _Recorder) as server:
        eventually("Consul has a leader", PATIENCE_S, lambda: _call(HTTP, Request("GET", "/v1/status/leader")))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()


def _record_vault(directory: Path) -> list[Recorded]:
    """An application gets a token, writes, updates, reads, lists and deletes secrets, and its token is revoked."""

    def work(root: vault.Vault, items: range) -> None:
        app = vault.log_in(root)
        random = Random(0)
        for item in (*items, *items):
            app.send(vault.secret_write(item, random))
            app.send(Request("GET", f"/v1/secret/data/app{item}"))
        app.send(Request("LIST", "/v1/secret/metadata/"))
        for item in items:
            root.send(Request("DELETE", f"/v1/secret/metadata/app{item}"))
        root.send(put_json("/v1/auth/token/revoke", {"token": app.token}))

    with vault.running_vault(HOST, {"address": f"{HOST}:{RECORDER_PORT}"}, directory, has_cache=True) as root:
        work(root, range(_SECRETS))  # the first round also creates salts and keys
        _take()
        work(root, range(_SECRETS, 2 * _SECRETS))
        requests = _take()

    def general(text: str) -> str:
        text = re.sub(r'"Session":"[^"]+"', '"Session":"<session>"', text)
        return text.replace("vault/", "app/<team>/vault/")

    return _mapped(general, requests)


def _record_nomad(directory: Path) -> list[Recorded]:
    """A job starts with three instances, each with an HTTP and a script check; its tags change; and it stops."""
    consul = {"address": f"{HOST}:{RECORDER_PORT}", "auto_advertise": False}
    options = {"driver.allowlist": "raw_exec", "fingerprint.denylist": "env_aws,env_azure,env_digitalocean,env_gce"}
    settings = {
        "consul": consul | {"server_auto_join": False, "client_auto_join": False},
        "client": {"cpu_total_compute": 10_000, "memory_total_mb": 10_000, "options": options},
        "disable_update_check": True,
    }
    (config := directory / "nomad.json").write_text(json.dumps(settings))
    command = [*CONTAINED, PREPARE, "sh", programs.find("nomad"), "agent", "-dev", "-data-dir=/run/nomad"]

    def wait_for(instances: int, tag: str) -> None:
        path = f"/v1/health/service/shop?passing&tag={tag}"
        eventually(f"{instances} of {tag}", PATIENCE_S, lambda: len(_call(HTTP, Request("GET", path))) == instances)

    environment = {"HOME": str(directory), "PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
    with daemon([*command, f"-config={config}"], directory / "nomad.log", environment):
        nodes = Request("GET", "/v1/nodes")
        eventually(
            "Nomad", PATIENCE_S, lambda: [node for node in _call(NOMAD_PORT, nodes) if node["Status"] == "ready"]
        )
        _take()
        for tag in ("v1", "v2"):
            _call(NOMAD_PORT, put_json("/v1/jobs", _job(tag)))
            wait_for(_INSTANCES, tag)
        _call(NOMAD_PORT, Request("DELETE", "/v1/job/shop"))
        wait_for(0, "v2")
        requests = _take()

    def general(text: str) -> str:
        # The replayed HTTP checks ask the agent itself, because the job's ports do not exist then.
        return re.sub(rf"http://{HOST}:\d+/", "http://<agent>/v1/status/leader", text).replace("shop", "<team>-shop")

    return _mapped(general, requests)


def _job(tag: str) -> Any:
    timing = {"Interval": 10 * SECOND, "Timeout": 5 * SECOND}
    checks = [
        {"Name": "page", "Type": "http", "Path": "/", **timing},
        {"Name": "script", "Type": "script", "Command": "/bin/true", "TaskName": "app", **timing},
    ]
    group = {
        "Name": "web",
        "Count": _INSTANCES,
        "Update": {"MaxParallel": _INSTANCES, "MinHealthyTime": SECOND},
        "Networks": [{"DynamicPorts": [{"Label": "http"}]}],
        "Services": [{"Name": "shop", "PortLabel": "http", "Tags": [tag], "Checks": checks}],
        "Tasks": [task(sys.executable, "-m", "http.server", f"--bind={HOST}", "${NOMAD_PORT_http}")],
    }
    return {"Job": {"ID": "shop", "TaskGroups": [group]}}


def _take() -> list[Recorded]:
    """Wait for the program's background work, and return the requests since the previous call."""
    time.sleep(_QUIET_S)
    taken, _Recorder.seen = _Recorder.seen, []
    return taken


def _mapped(change: Callable[[str], str], requests: Sequence[Recorded]) -> list[Recorded]:
    return [replace(one, path=change(one.path), body=change(one.body)) for one in requests]


def _call(port: int, request: Request) -> Any:
    response, content = _send(port, request)
    if response.status != 200:
        raise Failure(f"{request.method} {request.path}: {response.status} {content[:200]!r}")
    return json.loads(content)


def _send(port: int, request: Request) -> tuple[http.client.HTTPResponse, bytes]:
    with closing(http.client.HTTPConnection(HOST, port, timeout=600)) as connection:
        connection.request(*request)
        response = connection.getresponse()
        return response, response.read()


if __name__ == "__main__":
    sys.exit(guarded(main, within_s=600))
