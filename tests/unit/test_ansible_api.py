"""The HTTP client of the collection's modules and plugins."""

import runpy
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from tests.support.processes import REPO


@pytest.fixture
def api():
    pytest.importorskip("ansible.module_utils.urls")
    return runpy.run_path(str(REPO / "deploy/ansible/plugins/module_utils/api.py"))


@contextmanager
def server_that_answers(name):
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(f'"{name}"'.encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server.server_port
        server.shutdown()


@pytest.mark.parametrize(
    ("host", "responder"),
    [
        ("127.0.0.1", "agent"),
        ("localhost", "agent"),
        ("LOCALHOST", "agent"),
        ("0.0.0.0", "agent"),
        ("127.1", "agent"),
        ("[::ffff:127.0.0.1]", "agent"),
        ("agent.invalid", "proxy"),
    ],
)
def test_proxy_is_used_only_for_other_hosts(api, monkeypatch, host, responder):
    with server_that_answers("agent") as agent_port, server_that_answers("proxy") as proxy_port:
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{proxy_port}")
        monkeypatch.delenv("no_proxy", raising=False)
        monkeypatch.delenv("NO_PROXY", raising=False)

        client = api["Api"](f"{host}:{agent_port}", token="secret", ready_s=0)

        assert client.ask("GET", ["agent", "self"]) == responder
