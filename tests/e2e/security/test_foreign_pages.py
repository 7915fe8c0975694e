"""Foreign web pages in Chromium, against an agent without ACLs on loopback."""

import http.client
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest

from tests.support.browser import Visit, chromium
from tests.support.processes import Agent, Processes

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

ALLOW = '{"SourceName": "web", "DestinationName": "db", "Action": "allow"}'
FETCH = "async ([url, options]) => (await fetch(url, { referrerPolicy: 'no-referrer', ...options })).status"


@pytest.fixture(scope="module")
def agent(module_processes: Processes) -> Agent:
    return module_processes.dev()


@pytest.fixture(scope="module")
def browser(agent: Agent) -> Iterator[Any]:
    with chromium(f"--host-resolver-rules=MAP *.test {agent.host}, MAP consul {agent.host}") as running:
        yield running


@contextmanager
def site(agent: Agent) -> Iterator[int]:
    """Serve an empty page at /, and relay other paths to the agent with its address in Host, as nginx does."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if self.path == "/":
                self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\n<body>")
                return
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            del self.headers["Host"]
            with closing(http.client.HTTPConnection(agent.api.address, timeout=60)) as connection:
                connection.request(self.command, self.path, body, dict(self.headers))
                reply = connection.getresponse()
                self.send_response_only(reply.status)
                for name, value in reply.getheaders():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(reply.read())

        def do_PUT(self) -> None:
            self.do_GET()

    with ThreadingHTTPServer((agent.host, 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield server.server_port
        finally:
            server.shutdown()
            thread.join()


def test_cross_origin_post_creates_no_intention(agent: Agent, browser: Any) -> None:
    with site(agent) as port, browser.new_page() as page:
        page.goto(f"http://page.test:{port}/")
        for name in (agent.host, "consul", "other.test"):
            url = f"http://{name}:{agent.ports.http}/v1/connect/intentions?token=made-up"
            with page.expect_response(url) as response:
                page.evaluate(FETCH, [url, {"method": "POST", "mode": "no-cors", "body": ALLOW}])

            assert response.value.status == 403

    assert agent.api.get("/v1/connect/intentions").json() == []


def test_rebound_page_neither_reads_nor_writes(agent: Agent, browser: Any) -> None:
    agent.api.done("/v1/kv/kept", 1)
    disguises = [
        {},
        {"User-Agent": "node", "Accept-Language": "*", "Sec-Fetch-Mode": "cors", "X-Consul-Token": "made-up"},
        {"User-Agent": "", "Accept-Language": "", "Accept": "", "X-Forwarded-For": "192.0.2.1"},
    ]
    with browser.new_page() as page:
        page.goto(f"http://page.test:{agent.ports.http}/ui/no.page")
        for headers in disguises:
            for method in ("GET", "PUT", "DELETE"):
                assert page.evaluate(FETCH, ["/v1/kv/kept", {"method": method, "headers": headers}]) == 403

    assert agent.api.keys("kept") == {"kept": "1"}


def test_web_ui_works_under_a_short_name_and_behind_a_reverse_proxy(agent: Agent, browser: Any) -> None:
    write = "async (key) => { await (await import('/ui/api.js')).call('PUT', `kv/${key}`, 1) }"
    with site(agent) as port:
        for key, address in (("short", f"consul:{agent.ports.http}"), ("proxied", f"ui.test:{port}")):
            visit = Visit(browser, address)
            with closing(visit.context):
                visit.open("intentions")
                visit.page.evaluate(write, key)

            assert agent.api.keys(key) == {key: "1"}


@pytest.mark.parametrize("path", ["/ui/", "/v1/catalog/nodes"])
def test_link_from_another_site_opens(agent: Agent, browser: Any, path: str) -> None:
    url = f"http://{agent.api.address}{path}"
    with site(agent) as port, browser.new_page() as page:
        page.goto(f"http://page.test:{port}/")
        with page.expect_response(url) as response:
            page.evaluate("(url) => { location = url }", url)

        assert response.value.status == 200
