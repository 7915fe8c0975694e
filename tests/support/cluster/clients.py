"""Client nodes that connect to in-process servers over TLS."""

import contextlib
from collections.abc import AsyncIterator
from typing import Any

from rostra.agent.cluster.connection.dialed import ServerAddress
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.cluster.membership.enrolment import Certificate
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.node_role import server_key_hash
from rostra.runtime.tls.secret import parse_secrets
from rostra.server.node.server_pool import dial
from rostra.server.wiring.server import Server
from rostra.wire.rpc import RpcClient, hello
from tests.support.servers import Cluster


class Client:
    """A client agent's part in this: identity, session, certificate."""

    def __init__(self, cluster: Cluster, name: str, secrets: list[str] | None = None, **options: Any) -> None:
        said = options.pop("about", {})
        wall = options.pop("wall", None)
        directory = cluster.directory / f"client-{options.pop('directory', name)}"
        known = parse_secrets([cluster.secret] if secrets is None else secrets)
        self.identity = NodeIdentity.open(directory, name, known, **options)
        self._tasks = Tasks("client")

        async def addresses(has_failed: bool) -> list[ServerAddress]:
            return [ServerAddress(host="127.0.0.1", port=c.rpc_port) for c in cluster.servers.values()]

        self.session = ServerLink(
            addresses=addresses,
            context=self.identity.client_context,
            about=lambda: {"name": name, "node_id": self.identity.node_id, "role": "client", **said},
            key_of=server_key_hash,
            spawn=lambda coro: self._tasks.start("session", coro),
        )
        self.attempts = 0
        self._dial, self.session._dial = self.session._dial, self._counted  # type: ignore[method-assign]
        self.certificate = Certificate(self.identity, self.session, wall=wall, prove=self.session.prove)
        self.session.on_connected.append(self.certificate.kick)
        self.session.on_refused.append(self.certificate.refused)

    async def _counted(self, address: ServerAddress) -> Any:
        self.attempts += 1
        return await self._dial(address)

    async def __aenter__(self) -> Client:
        self._tasks.start("session", self.session.run())
        self._tasks.start("certificate", self.certificate.keep())
        self._tasks.start("cluster CA", self.certificate.follow_trust())
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._tasks.stop()


@contextlib.asynccontextmanager
async def line(server: Server, identity: NodeIdentity, protocol: str = "rpc", **about: Any) -> AsyncIterator[RpcClient]:
    """A connection of a node that says what it likes. Raises what the server refuses it with."""
    said = {"name": identity.node_name, "node_id": identity.node_id, **about}
    connection, _, _ = await dial(
        "127.0.0.1", server.rpc_port, identity.client_context(), hello(protocol, **said), key_hash=None
    )
    caller = RpcClient(connection)
    connection.on_frame = caller.on_frame
    connection.on_lost = caller.on_lost
    try:
        yield caller
    finally:
        connection.abort("test over")


def leader(cluster: Cluster) -> Server:
    """For conditions, which are asked again: raises AssertionError in an election."""
    server = cluster.leader()
    assert server is not None
    return server
