"""Requests to Vault are retried, and follow a redirect only to a server that the configuration names."""

import asyncio
import os
import ssl
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from rostra.server.ca.vault_client import Refused, VaultClient
from rostra.wire.errors import BadRequest
from tests.support.certificates import write_self_signed

CLOSE = 444  # stands for a connection that is closed without a response
SENT = ("POST", "s.secret", b'{"csr": "c"}')


@pytest.fixture
async def vault(tmp_path, monkeypatch):
    """Start servers that respond with `statuses`, and then with 200. With `name`, one has a certificate for it."""
    monkeypatch.setattr("rostra.server.ca.vault_client.FIRST_RETRY_S", 0.001, raising=False)

    async def start(*statuses, location="", host="127.0.0.1", name=""):
        remaining = iter(statuses)

        async def respond(request):
            server.seen.append((request.method, request.headers["X-Vault-Token"], await request.read()))
            status = next(remaining, 200)
            if status == CLOSE:
                request.transport.abort()
            return web.json_response({"errors": ["no"]}, status=status, headers={"Location": location})

        server = RawTestServer(respond, host=host)
        await server.start_server(ssl=tls_context(tmp_path / f"{host}.pem", name, host) if name else None)
        servers.push_async_callback(server.close)
        server.seen = []
        server.url = str(server.make_url("/"))
        return server

    async with AsyncExitStack() as servers:
        yield start


def tls_context(path, name, host):
    write_self_signed(Path(path), Path(f"{path}.key"), host, name, host)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(path, f"{path}.key")
    return context


async def sign(server, **config):
    client = VaultClient.configured({"Address": server.url, **config}, "s.secret", ())
    await asyncio.to_thread(client.request, "pki/sign", {"csr": "c"})


@pytest.mark.parametrize("failures", [(412, 429, 503), (500, 502, 504), (CLOSE, CLOSE, CLOSE)])
async def test_transient_failures_are_retried(vault, failures):
    server = await vault(*failures)
    await sign(server)
    assert server.seen == [SENT] * 4


@pytest.mark.parametrize(("status", "requests"), [(503, 4), (501, 1), (403, 1), (307, 2)])
async def test_retries_and_redirects_are_limited(vault, status, requests):
    server = await vault(*[status] * 20, location="/again")
    with pytest.raises(Refused, match=f"answers {status}"):
        await sign(server)
    assert len(server.seen) == requests


async def test_redirect_on_the_same_host_repeats_the_request(vault):
    active = await vault()
    await sign(await vault(307, location=active.url))
    assert active.seen == [SENT]


async def test_redirect_reaches_another_host_that_has_the_configured_name(vault, tmp_path):
    active = await vault(host="127.0.0.2", name="vault.test")
    standby = await vault(307, location=active.url, name="vault.test")
    await sign(standby, CAPath=str(tmp_path), TLSServerName="vault.test")
    assert active.seen == [SENT]


@pytest.mark.parametrize(
    ("name", "target", "config"),
    [
        ("", {"host": "127.0.0.2"}, {}),
        ("", {"name": "vault.test"}, {}),
        ("vault.test", {}, {}),
        ("vault.test", {"host": "127.0.0.2", "name": "other.test"}, {}),
        ("vault.test", {"host": "127.0.0.2", "name": "other.test"}, {"TLSServerName": "vault.test"}),
        ("vault.test", {"host": "127.0.0.2", "name": "vault.test"}, {"TLSSkipVerify": True}),
    ],
)
async def test_another_scheme_or_an_unrelated_host_gets_no_request(vault, tmp_path, name, target, config):
    other = await vault(**target)
    standby = await vault(307, location=other.url, name=name)
    with pytest.raises(BadRequest, match=r"Vault redirects.*Set Address"):
        await sign(standby, CAPath=str(tmp_path), **config)
    assert other.seen == []


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can open a socket for another user")
async def test_redirect_does_not_reach_the_port_of_another_local_user(vault):
    other = await vault()
    (site,) = other.runner.sites
    os.fchown(site._server.sockets[0].fileno(), 65534, 65534)
    with pytest.raises(BadRequest, match="another user"):
        await sign(await vault(307, location=other.url))
    assert other.seen == []


@pytest.mark.parametrize("location", ["http://[", "http://127.0.0.1:port/", "file:///x"])
async def test_invalid_location_is_an_error(vault, location):
    with pytest.raises(BadRequest, match="Vault redirects"):
        await sign(await vault(307, location=location))
