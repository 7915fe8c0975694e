"""Identities, connections and member rows of client agents that enroll with in-process servers."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.secret import parse_secrets
from rostra.server.wiring.server import Server
from rostra.wire.errors import RostraError
from rostra.wire.rpc import RpcClient
from tests.support.servers import Cluster


def identity_of(cluster: Cluster, name: str, directory: str) -> NodeIdentity:
    return NodeIdentity.open(cluster.directory / directory, name, parse_secrets([cluster.secret]))


@contextlib.asynccontextmanager
async def pinging(caller: RpcClient) -> AsyncIterator[None]:
    """Ping the server regularly, as a running agent does."""

    async def ping() -> None:
        with contextlib.suppress(RostraError):
            while caller.open:
                await caller.call("ping")
                await asyncio.sleep(0.2)  # the interval between pings

    task = asyncio.create_task(ping())
    try:
        yield
    finally:
        task.cancel()


def row(server: Server, name: str) -> Any:
    return server.node.store.tables.members.get(name)
