"""Requests to providers go through HTTPS_PROXY as Go's do."""

from __future__ import annotations

import base64
import socketserver
import threading
from urllib.parse import urlsplit

import pytest

from rostra.server.http_client import Unreachable, fetch, proxy_for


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
    head, tunnelled = [], []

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
