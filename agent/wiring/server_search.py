"""Finds servers: among those that the agent remembers, and through its join addresses."""

import asyncio
import contextlib
import random
import time
from pathlib import Path

from rostra.agent.cluster.connection.dialed import ServerAddress
from rostra.agent.cluster.connection.known_servers import EVERY_AT_SERVER_S, EVERY_S, KnownServers, in_order
from rostra.agent.cluster.connection.saved_servers import FALLBACK_FILE_NAME, FILE_NAME
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.cluster.membership.discovery import Discovery
from rostra.agent.cluster.membership.join import ServerHint, discover
from rostra.agent.cluster.membership.node_settings import data_dir
from rostra.agent.wiring.lifetime import Lifetime
from rostra.agent.wiring.own_node import OwnNode
from rostra.runtime.observability import log as logging
from rostra.wire.conventions.jitter import search_pause_s
from rostra.wire.errors import Conflict, NoLeader, RostraError
from rostra.wire.methods.members import JOIN_FOUND

log = logging.get("agent")


#: How often a server agent asks its server process whether to query the join addresses again.
SEARCH_AGAIN_S = 5.0
#: Maximum number of remembered addresses from `rostra join`.
JOINED_MAX = 16


class ServerSearch:
    """The servers that an agent knows, and its search for more."""

    def __init__(self, node: OwnNode, lifetime: Lifetime) -> None:
        config = node.config
        self._node = node
        self._lifetime = lifetime
        self._joined: tuple[str, ...] = ()  # addresses from `rostra join` since startup
        self._joining_since: float | None = None
        self._found: list[ServerHint] = []  # by the last search
        self._search_at = 0.0
        self._discovery = Discovery(self._lifetime.tasks, config.retry_interval_s)
        directory = data_dir(config)
        remembered = Path(directory, FALLBACK_FILE_NAME if node.is_server else FILE_NAME) if directory else None
        self.known = KnownServers(remembered, every_s=EVERY_AT_SERVER_S if node.is_server else EVERY_S)
        self._unreachable = logging.RateLimited(log, config.retry_interval_s)

    async def addresses(self, has_failed: bool) -> list[ServerAddress]:
        """Return the servers that a client agent should try, in order. Search first if a search is due."""
        known = in_order(self.known.remembered(), self._node.config.node_name)
        pause_s = search_pause_s(self.known.fleet) * random.uniform(0.5, 1.5)  # noqa: S311
        if known and not has_failed:
            self._discovery.begin_search(self.known.fleet)
            self._found = []
            self._search_at = time.monotonic() + pause_s
        elif time.monotonic() >= self._search_at:
            self._found = await self.find()
            self._search_at = time.monotonic() + pause_s
            self._count_attempts(bool(self._found or known))
        # Servers with known keys come first: what other nodes report about new servers is unverified.
        seen = {(k.host, k.port, key) for k in known for key in (k.key_hash, "")}
        addresses = [ServerAddress(host=s.host, port=s.port, key_hash=s.key_hash) for s in self._found]
        return known + [a for a in addresses if (a.host, a.port, a.key_hash) not in seen]

    def other_servers(self) -> list[ServerAddress]:
        """Return the servers of other hosts, in order. A host whose own server is not among the servers has none."""
        if self._node.config.dev or self._node.identity is None:
            return []
        servers = in_order(self.known.remembered(), self._node.config.node_name)
        others = [server for server in servers if server.key_hash != self._node.identity.key_hash]
        return [] if self._node.is_server and len(others) == len(servers) else others

    async def find(self) -> list[ServerHint]:
        """Ask the agents at all join addresses for servers."""
        config = self._node.config
        identity = await self._node.load_identity()
        joins = [*config.retry_join, *config.start_join, *self._joined]
        joins += await self._discovery.addresses(config.join_sources)
        return await discover(joins, identity, port=config.join_port, on_failure=self._not_joined)

    def _count_attempts(self, joined: bool) -> None:
        """Stop the agent after `retry_max` failed attempts to join. Each retry interval counts as one attempt."""
        config = self._node.config
        now = time.monotonic()
        if joined or not config.retry_max:
            self._joining_since = None
        elif self._joining_since is None:
            self._joining_since = now
        elif now - self._joining_since >= config.retry_max * config.retry_interval_s:
            log.err("cannot join any server; giving up", attempts=config.retry_max, change="-retry-max")
            self._lifetime.status = 1
            self._lifetime.request_stop()

    async def join_now(self) -> None:
        """Contact the `-join` addresses once. If none responds, raise NoLeader with each address's error."""
        answered: list[str] = []
        reasons: list[str] = []
        await discover(
            self._node.config.start_join,
            await self._node.load_identity(),
            port=self._node.config.join_port,
            on_agent=lambda address, info: answered.append(address),
            on_failure=lambda address, reason: reasons.append(f"{address}: {reason}"),
        )
        if not answered:
            raise NoLeader(f"cannot join: {'; '.join(reasons)} (-retry-join would keep trying)")

    def _not_joined(self, address: str, reason: str) -> None:
        self._unreachable.warn("cannot join; retrying", key=address, address=address, reason=reason)

    async def join_at(self, link: ServerLink, address: str) -> None:
        """Ask the agent at `address` for servers, and add it to the join addresses. Raises Conflict, NoLeader."""
        if self._node.config.dev:
            raise Conflict("a development server cannot join others: start the agent without -dev")
        reasons: list[str] = []
        found = await discover(
            [address],
            await self._node.load_identity(),
            port=self._node.config.join_port,
            on_failure=lambda address, reason: reasons.append(reason),
        )
        if reasons:
            raise NoLeader("; ".join(reasons))
        own = {server.key_hash for server in self.known.now}
        if found and own and link.connected and own.isdisjoint(server.key_hash for server in found):
            raise Conflict("it belongs to another cluster: this agent must leave its own first (rostra leave)")
        self._search_at = 0.0
        if address not in self._joined:
            self._joined = (*self._joined, address)[-JOINED_MAX:]

    async def feed_server_process(self, link: ServerLink) -> None:
        """Pass the servers that are found to this host's server process, until cancelled."""
        found: list[ServerHint] = []
        while True:
            is_searching = True
            with contextlib.suppress(RostraError):  # the server process may be down
                is_searching = await link.call(JOIN_FOUND, {"addresses": [str(s) for s in found]}) is True
            # All servers may have moved since they were configured. While the server process misses one, resolve the
            # names and query all addresses again.
            found = await self.find() if is_searching else []
            if not self.known:
                await self.known.learn(link)
            await asyncio.sleep(min(SEARCH_AGAIN_S if self.known else 1.0, self._node.config.retry_interval_s))
