"""The HTTPS and gRPC TLS listeners, and the start of a client's handshake."""

import asyncio
import contextlib
import ssl
from types import SimpleNamespace
from typing import Any

from rostra.agent.proxies.envoy.ads_ports import AdsPorts
from tests.support.api.server import make_api


def hello_of(identity) -> bytes:
    """The first record of a client's handshake."""
    out = ssl.MemoryBIO()
    tls = identity.client_context().wrap_bio(ssl.MemoryBIO(), out)
    with contextlib.suppress(ssl.SSLWantReadError):
        tls.do_handshake()
    return out.read()


@contextlib.asynccontextmanager
async def https(context):
    api = await make_api()
    try:
        yield await api.server.listen_tcp("127.0.0.1", 0, tls=context)
    finally:
        await api.server.close(1.0)
        await api.agent.results.close()


@contextlib.asynccontextmanager
async def grpc(context):
    envoys: Any = SimpleNamespace(is_in_use=asyncio.Event())
    ports = AdsPorts(envoys)
    ports.listen("127.0.0.1", 0, context)
    try:
        yield ports._sockets[0].getsockname()
    finally:
        await ports.stop()
