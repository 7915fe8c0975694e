"""Outgoing requests have limits, and go through HTTPS_PROXY as Go's do."""

import base64
import gc
import socket
import socketserver
import threading
from contextlib import contextmanager, suppress
from itertools import chain, repeat
from types import TracebackType
from urllib.parse import urlsplit

import pytest

from rostra.runtime.clients.http_client import Unreachable, fetch, proxy_for


@pytest.mark.parametrize(
    ("url", "no_proxy", "is_proxied"),
    [
        ("https://id.example", "", True),
        ("http://id.example", "", False),
        ("https://localhost:8200", "", False),
        ("https://127.0.0.2", "", False),
        ("https://[::1]", "", False),
        ("https://id.example", "*", False),
        ("https://id.example", "other, ID.example", False),
        ("https://id.example", "example", False),
        ("https://id.example", "*.example", False),
        ("https://id.example", ".id.example", True),
        ("https://grid.example", "id.example,", True),
        ("https://id.example", "id.example:443", False),
        ("https://id.example", "id.example:8443", True),
        ("https://192.0.2.7:8200", "192.0.2.0/24", False),
        ("https://192.0.2.7", "192.0.2.8", True),
        ("https://[2001:db8::1]", "[2001:db8::1]:443", False),
    ],
)
def test_no_proxy_decides_which_hosts_are_reached_directly(url, no_proxy, is_proxied):
    assert bool(proxy_for(urlsplit(url), {"https_proxy": "proxy:3128", "NO_PROXY": no_proxy})) == is_proxied


@pytest.mark.parametrize("address", ["socks5://ann:hidden@proxy", "http://ann:hidden", "http://"])
def test_unusable_proxy_is_an_error_that_hides_its_password(address):
    with pytest.raises(ValueError, match="HTTPS_PROXY must be") as raised:
        proxy_for(urlsplit("https://id.example"), {"HTTPS_PROXY": address})
    assert "hidden" not in str(raised.value)


def test_proxy_gets_its_own_credentials_and_then_only_tls(monkeypatch):
    head = []
    tunnelled = []

    class Proxy(socketserver.StreamRequestHandler):
        def handle(self):
            head.extend(iter(self.rfile.readline, b"\r\n"))
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            tunnelled.append(self.rfile.read1())

    with socketserver.TCPServer(("127.0.0.1", 0), Proxy) as proxy:
        threading.Thread(target=proxy.handle_request, daemon=True).start()
        monkeypatch.setenv("HTTPS_PROXY", f"http://ann:p%40ss@127.0.0.1:{proxy.server_address[1]}")
        monkeypatch.setenv("NO_PROXY", "other")
        with pytest.raises(Unreachable, match=r"through the proxy 127\.0\.0\.1"):
            fetch("https://id.example/jwks", "", {"Authorization": "Bearer secret"}, timeout_s=30)
    assert head[0].startswith(b"CONNECT id.example:443 ")
    assert b"Proxy-Authorization: Basic %b\r\n" % base64.b64encode(b"ann:p@ss") in head
    assert b"secret" not in b"".join(head)
    assert tunnelled[0].startswith(b"\x16\x03")  # a TLS handshake record
    assert b"id.example" in tunnelled[0]


@contextmanager
def responding(pieces):
    """Yield the address of a server that sends `pieces` to one client, and the lines of that client's request."""
    head = []

    class Handler(socketserver.StreamRequestHandler):
        def handle(self):
            with suppress(OSError):
                while (line := self.rfile.readline()).strip():
                    head.append(line)
                self.wfile.writelines(pieces)

    with socketserver.TCPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        yield f"127.0.0.1:{server.server_address[1]}", head


def test_target_is_sent_unchanged_and_a_redirect_is_returned():
    with responding([b"HTTP/1.1 307 R\r\nLocation: /b\r\nPolicy: %b\r\n\r\nbody" % (b"x" * 20_000)]) as (address, head):
        assert fetch(f"http://{address}/a%3Ab?sig=%2F%7E", "", {}, timeout_s=30) == (307, b"body", "/b")
    assert head[0] == b"GET /a%3Ab?sig=%2F%7E HTTP/1.1\r\n"


@pytest.mark.parametrize(
    ("response", "error"),
    [
        (b"HTTP/1.1 200 OK\r\n\r\n" + b"hidden" * 2, "more than 10 bytes"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhidden", "incomplete"),
        (b"hidden banner\r\n\r\n", "not HTTP"),
    ],
)
def test_unusable_response_is_an_error_that_does_not_quote_it(response, error):
    with responding([response]) as (address, _), pytest.raises(Unreachable, match=error) as raised:
        fetch(f"http://{address}", "", {}, timeout_s=30, bytes_max=10)
    assert "hidden" not in str(raised.value)


def test_time_limit_ends_a_response_that_keeps_arriving():
    endless = chain([b"HTTP/1.1 200 OK\r\n\r\n"], repeat(b"x"))
    with responding(endless) as (address, _), pytest.raises(Unreachable, match="timed out"):
        fetch(f"http://{address}", "", {}, timeout_s=0.1, bytes_max=1 << 30)


def test_refusal_of_a_proxy_does_not_show_its_password(monkeypatch):
    with responding([b"HTTP/1.1 407 No\r\n\r\n"]) as (address, _):
        monkeypatch.setenv("HTTPS_PROXY", f"http://ann:hidden@{address}")
        monkeypatch.setenv("NO_PROXY", "other")
        with pytest.raises(Unreachable, match="status 407") as raised:
            fetch("https://id.example", "", {}, timeout_s=30)
    assert "hidden" not in str(raised.value)


@pytest.mark.parametrize("is_listening", [False, True], ids=["refused", "timed out"])
def test_failed_request_leaves_no_traceback_in_a_reference_cycle(is_listening):
    def count_tracebacks():
        return sum(type(one) is TracebackType for one in gc.get_objects())

    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        if is_listening:
            silent.listen()
        gc.collect()
        gc.disable()  # a large process scans only young objects
        try:
            before = count_tracebacks()
            with suppress(Unreachable):
                fetch(f"http://127.0.0.1:{silent.getsockname()[1]}", "", {}, timeout_s=0.1)
                pytest.fail("the request succeeded")
            assert count_tracebacks() == before
        finally:
            gc.enable()


def test_unexpected_error_keeps_its_origin(monkeypatch):
    def defective_connector(**_):
        raise KeyError

    monkeypatch.setattr("aiohttp.TCPConnector", defective_connector)

    with pytest.raises(KeyError) as raised:
        fetch("http://127.0.0.1:1", "", {}, timeout_s=60)

    assert raised.traceback[-1].name == "defective_connector"
