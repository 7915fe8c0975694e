"""Builds the agent's link to a server."""

import asyncio
from functools import partial

from rostra import __version__
from rostra.agent.cluster.access.tokens import Tokens
from rostra.agent.cluster.connection.dialed import ServerAddress
from rostra.agent.cluster.connection.known_servers import go_to_replicas
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.cluster.connection.sick_servers import ServerFallback, SickServers
from rostra.agent.cluster.contact import Contact
from rostra.agent.cluster.membership.coordinate import CoordinateUpdater
from rostra.agent.cluster.membership.enrolment import Certificate
from rostra.agent.wiring.lifetime import Lifetime
from rostra.agent.wiring.own_node import OwnNode
from rostra.agent.wiring.server_search import ServerSearch
from rostra.runtime.tls.node_role import server_key_hash


class Connection:
    """Builds the link to a server. `start` connects it."""

    def __init__(self, node: OwnNode, lifetime: Lifetime, search: ServerSearch, node_id: str) -> None:
        self._node = node
        self._lifetime = lifetime
        self._search = search
        self._fallback: ServerFallback | None = None  # only on a server
        self.link: ServerLink = self._build_link(node_id)

    def start(self, tokens: Tokens) -> None:
        link = self.link
        tasks = self._lifetime.tasks
        if (server_process := self._node.server_process) is not None:
            server_process.is_connected = lambda: link.reaches_own_server
            self._fallback = ServerFallback(link, lambda: server_process.socket_path, self._search.other_servers)
            tasks.supervise("server process", server_process.live)
            tasks.supervise("return to this host's server", self._fallback.keep_returning)
        tasks.supervise("session with a server", link.run)
        candidates = self._fallback.alternatives if self._fallback else self._search.other_servers
        tasks.supervise("leave a sick server", SickServers(link, candidates).keep_avoiding)
        link.on_connected.append(self._connected)
        tasks.supervise("follow the servers", partial(self._search.known.keep, link))
        if not self._node.config.disable_coordinates:
            tasks.supervise(
                "place among the nodes",
                CoordinateUpdater(self._node.config.node_name, link, self._search.known, tokens).keep,
            )
        if self._node.server_process is None:
            tasks.supervise(
                "go to replicas", partial(go_to_replicas, link, self._search.known, self._node.config.node_name)
            )
            assert self._node.identity is not None
            certificate = Certificate(self._node.identity, link, wall=self._node.wall, prove=link.prove)
            link.on_connected.append(certificate.kick)
            link.on_refused.append(certificate.refused)
            tasks.supervise("node certificate", certificate.keep)
            tasks.supervise("cluster CA", certificate.follow_trust)

    def _build_link(self, node_id: str) -> ServerLink:
        config = self._node.config
        return ServerLink(
            addresses=self._addresses,
            context=self._node.client_context,
            about=lambda: {
                "name": config.node_name,
                "node_id": node_id,
                "role": "server" if self._node.is_server else "client",
                "address": config.advertise_addr or config.bind_addr,
                "serf_port": config.join_port,
                "datacenter": config.datacenter,
                "version": __version__,
                "process": self._node.process_id,
                "is_new": not self.link.reconnects,
                "has_server_process": self._node.is_server,
            },
            proof=self._node.ca_proof,
            key_of=server_key_hash,
            spawn=self._lifetime.spawn,
            contact=Contact(
                asyncio.get_running_loop().time,
                fleet=lambda: self._search.known.fleet,
                is_server=self._node.is_server,
                raft_multiplier=config.raft_multiplier,
            ),
        )

    async def _addresses(self, has_failed: bool) -> list[ServerAddress]:
        if self._fallback is not None:
            return self._fallback.addresses()
        return await self._search.addresses(has_failed)

    def _connected(self) -> None:
        self._lifetime.tasks.start("learn the servers", self._search.known.learn(self.link))
