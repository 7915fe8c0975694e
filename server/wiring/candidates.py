"""The addresses at which this server looks for other servers."""

from collections.abc import Callable

from rostra.runtime.tls.node_role import server_key_hash
from rostra.runtime.tls.peer import peer_key_hash
from rostra.server.members.bootstrap_protocol import JOIN
from rostra.server.members.rediscovery import Rediscovery
from rostra.server.node.server_pool import dial
from rostra.server.wiring.host import Host
from rostra.wire.rpc import RpcClient, hello
from rostra.wire.values.address import split_host_port

#: The number of discovered server addresses that are kept, besides the configured ones.
FOUND_MAX = 32
#: The upper limit on dialling another server for a bootstrap request. Callers time out sooner.
GREETING_S = 30.0


class Candidates:
    """The configured and the discovered addresses. `about` returns the fields of this server's hello."""

    def __init__(self, host: Host, about: Callable[[], dict[str, object]]) -> None:
        self._host = host
        self._about = about
        self._found: list[str] = []  # discovered through the join addresses, newest first
        self.rediscovery: Rediscovery | None = None

    def learn(self, addresses: list[str]) -> bool:
        """Record discovered server addresses. Return whether discovery should continue, because servers are still
        missing.
        """
        self._found = list(dict.fromkeys([*addresses, *self._found]))[:FOUND_MAX]
        return self.rediscovery is None or self.rediscovery.misses_others()

    def addresses(self) -> list[str]:
        return [*self._host.settings.candidates, *self._found]

    async def call(self, address: str, kind: str, args: dict[str, object]) -> tuple[dict[str, object], str]:
        """Send a bootstrap request. Return the reply, and the key hash of the server that sent it."""
        host, port = split_host_port(address)
        asks_for_admission = kind == JOIN and self._host.bootstrap.committed is None
        s = self._host.settings
        identity = self._host.identity
        proof = {} if identity.is_enrolled else await identity.ca_proof(s.cert_file, s.key_file)
        connection, answer, key_hash = await dial(
            host,
            int(port),
            self._host.identity.client_context(),
            hello("bootstrap", **self._about(), **proof),
            key_hash=None,
            timeout_s=GREETING_S,
            key_of=server_key_hash if asks_for_admission else peer_key_hash,
        )
        try:
            client = RpcClient(connection, answer)
            connection.on_frame = client.on_frame
            connection.on_lost = client.on_lost
            return await client.call(kind, args), key_hash
        finally:
            connection.close()
