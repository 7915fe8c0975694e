"""Accepts connections, authenticates their peers, and hands the connections to `dispatch.py` or to Raft.

There are two listeners: TCP with mTLS (port 8300), and a Unix socket for this host's agent, which is authenticated by
its user ID. The peer's first message, its hello, names the connection's protocol:

- "rpc": an agent.
- "peer" and "raft": another server in the Raft configuration.
- "bootstrap": a server that has no cluster yet.
- "join": a node with a join token.
- "knock": an admission check, in which a node only asks whether it would be admitted.

Servers of other datacenters use the same TCP port. A link has its own TLS contexts, which the ClientHello selects, so a
link certificate never reaches the protocols above. `server/federation/` serves links, and registers the protocols with
which another site asks for one. Both may arrive through a mesh gateway, and nothing else may.

Any other connection is closed with a rate-limited log line. Nothing that a peer sends may crash this process or exhaust
its memory.
"""

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Protocol

from rostra.runtime.concurrency.tasks import retry, wait_at_most
from rostra.runtime.network.accept import accept
from rostra.runtime.network.networks import OUTSIDE, OUTSIDE_WAN, Networks
from rostra.runtime.observability import conditions
from rostra.runtime.observability.log import RateLimited, get
from rostra.runtime.tls.enrolment_ca import LINK_TOKEN_ID
from rostra.runtime.tls.handshakes import (
    HANDSHAKE_S,
    OF_AGENTS,
    ClosedWithoutData,
    Handshakes,
    begins_with_proxy_header,
    explain,
)
from rostra.runtime.tls.peer import peer_ca_key, peer_join_token, peer_key_hash, peer_node, peer_public_key
from rostra.server.node.forwarding import Spawn
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.agent_sessions import Agents
from rostra.server.rpc.arguments import Peer, text_in
from rostra.server.rpc.capacity import Capacity
from rostra.server.rpc.dispatch import REMOVED, STREAMS_MAX, Dispatcher, not_a_server
from rostra.server.rpc.listeners import has_hung_up, listen_locally, peer_process
from rostra.server.rpc.method import MethodHandler
from rostra.server.rpc.outcomes import log_malformed, unforeseen
from rostra.server.state.engine.dedup import clients_max
from rostra.server.state.membership.cluster_ca import has_key, is_trusted
from rostra.wire.bounds import NODE_NAME_RULE, is_node_name
from rostra.wire.codec import Unknown
from rostra.wire.conventions.link_routing import may_have_link_name
from rostra.wire.errors import BadRequest, Denied, NoLeader, RostraError
from rostra.wire.feature_level import hold_in, level_in, outdated_peer, unsupported, version_in
from rostra.wire.reads.barrier_record import HELLO_FIELD
from rostra.wire.reasons import Reason
from rostra.wire.rpc import (
    Served,
    hello,
    hello_error,
    read_hello,
)
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.transport.frames import PEER_FRAME_BYTES_MAX, RPC_FRAME_BYTES_MAX

log = get("rpc")

HELLO_S = HANDSHAKE_S
HELLO_BYTES_MAX = 16 << 10
#: A peer that is silent for this long is disconnected. Agents and servers ping every 0.5 to 1 s.
SILENT_S = 15.0
#: How long the connection of a removed server stays open.
FAREWELL_S = 2.0
#: How long the handshake with this host's agent waits for the Raft log to be replayed. A replaying server refuses
#: reads, whereas an agent that is still connecting holds them. This must be less than the agent's dial timeout, so
#: that the agent can connect during a long replay and show the server's log.
REPLAY_WAIT_S = 7.0
#: The limit on connections per node. It needs its current one, perhaps a stale one, and a few for bootstrap.
CONNECTIONS_OF_A_NODE_MAX = 8
#: The protocols that a peer may use with nothing but the shared secret. All others need a known key or a token.
_OF_NEWCOMERS = ("rpc", "bootstrap", "knock", "link-join")
#: Prefixes of the reasons for which `FrameConnection` and `Served` close a misbehaving peer's connection.
_VIOLATIONS = ("frame of", "malformed", "peer does not read", "silent", "too many")

#: Serves a connection, given its peer and its hello. It either takes over the connection and sends the hello in
#: response, or raises RostraError to refuse it.
Serve = Callable[[FrameConnection, Peer, dict[str, object]], Awaitable[None]]


class LinkListener(Protocol):
    """The part of federation that accepts the connections of links."""

    @property
    def is_in_use(self) -> bool:
        """True if this site has or had a link, so that servers of other sites may try to connect."""

    def is_gateway(self, address: str) -> bool:
        """Return whether a mesh gateway of this site has this address."""

    def select(self, client_hello: bytes) -> tuple[ssl.SSLContext, Serve] | None:
        """Return the TLS context and the handler of a link's connection, or None for any other ClientHello."""


class Endpoint:
    """The listeners of one server."""

    def __init__(
        self,
        node: ServerNode,
        *,
        spawn: Spawn,
        agents: Agents | None = None,
        server_key: Callable[[str], str | None],
        introduced_key: Callable[[str], str | None] = lambda key_hash: None,
        enrol: Callable[[Peer], Awaitable[None]],
        refusal: Callable[[Peer], Awaitable[str]] = lambda peer: asyncio.sleep(0, ""),
        screen: Serve | None = None,
        check_newcomer: Serve | None = None,
        accept_raft: Callable[[str, FrameConnection], None],
        bootstrap: Callable[[str, dict[str, object], Peer], dict[str, object]],
        handlers: dict[str, MethodHandler],
        about: Callable[[], dict[str, object]],
        met: Callable[[str, dict[str, object]], None] = lambda server_id, hello: None,
        installed_cas: Callable[[], Sequence[str]] = tuple,
        mesh_enabled: bool = True,
        site_protocols: Mapping[str, Serve] | None = None,
        links: LinkListener | None = None,
    ) -> None:
        self._node = node
        self._spawn = spawn
        self.dispatcher = Dispatcher(node, spawn, handlers, bootstrap, mesh_enabled)
        self._met = met  # called with (server id, hello) when a server connects
        self._server_key = server_key  # key hash -> server id in the replicated member list, or None
        self._introduced_key = introduced_key  # the same for introduced servers, which may only use Raft
        self._enrol = enrol
        self._screen = screen  # raises Denied for a clone
        self._check_newcomer = check_newcomer  # raises Denied if the shared secret is not enough
        self._accept_raft = accept_raft
        self._refusal = refusal  # returns why a node would not be admitted, or ""
        self._about = about
        self._installed_cas = installed_cas
        self._record_id = ""
        self._protocols: dict[str, Serve] = {
            "rpc": self._serve_agent,
            "peer": self._serve_peer,
            "raft": self._serve_raft,
            "bootstrap": self._serve_bootstrap,
            "join": self._serve_join,
            "knock": self._serve_knock,
        }
        self._site_protocols = site_protocols or {}  # for nodes of other clusters; each handler authorizes its peer
        self._links = links
        self._networks = self._wan_networks = Networks()
        self._has_wan_networks = False
        self._through_gateways = asyncio.Lock()  # one group of handshakes, so that they cannot starve direct links
        self._rejects = RateLimited(log, 10.0)
        #: Counters of connections that were rejected during the handshake, and dropped later for misbehaviour.
        self.rejected = self.dropped = 0
        self._loop = asyncio.get_running_loop()
        self._sockets: list[socket.socket] = []
        self.agents = agents or Agents(self._loop.time)
        self.capacity = Capacity()
        self._connections: dict[FrameConnection, Peer] = {}
        self._of_node: dict[str, dict[FrameConnection, None]] = {}
        self._timer = self._loop.call_later(1.0, self._drop_silent)

    # -- listeners --------------------------------------------------------------------------------------------

    def listen_tcp(
        self,
        listener: socket.socket,
        context: Callable[[], ssl.SSLContext],
        has_server: Callable[[str], bool],
        networks: Sequence[str] = (),
        wan_networks: Sequence[str] = (),
    ) -> None:
        """Accept TLS connections from addresses in `networks` (CIDRs; empty allows all).

        `has_server(address)` tells whether an address is another server's. Servers have their own queue for TLS
        handshakes, so that a flood of connecting agents cannot keep them from forming a quorum.

        `networks` restricts the nodes of this cluster. `wan_networks` restricts the servers of other sites, which have
        a third queue if they are outside `networks`. If it is empty, any address may try once links are in use.
        Connections that a mesh gateway passes on use the third queue too, even if its host is a server's.
        """
        listener.setblocking(False)
        self._sockets.append(listener)
        servers = Handshakes(context)
        others = Handshakes(context, pace=OF_AGENTS)
        outsiders = Handshakes(context)
        self._networks = Networks(networks)
        self._wan_networks = Networks(wan_networks)
        self._has_wan_networks = bool(wan_networks)

        async def serve(accepted: socket.socket, address: str) -> None:
            if address not in self._networks and not self._admits_outsider(address):
                raise PermissionError(OUTSIDE)
            if self._links and self._links.is_gateway(address) and await begins_with_proxy_header(accepted):
                await self._tls(accepted, address, outsiders, is_gateway=True)
            elif address in self._networks:
                await self._tls(accepted, address, servers if has_server(address) else others)
            else:
                await self._tls(accepted, address, outsiders)

        self._spawn(retry("RPC listener", partial(self._accept, listener, serve)))

    def _admits_outsider(self, address: str) -> bool:
        return address in self._wan_networks and (self._has_wan_networks or bool(self._links and self._links.is_in_use))

    def listen_unix(self, path: Path, record_id: str = "") -> None:
        """Accept this host's agent at `path`. `record_id` identifies the record of `shared_barrier.py`, if any."""
        self._record_id = record_id
        listener = listen_locally(path)
        listener.setblocking(False)
        self._sockets.append(listener)
        self._spawn(retry("RPC listener", partial(self._accept, listener, self._local)))

    def hang_up(self) -> None:
        """Close all connections, so that the peers of a stopping server fail over at once instead of getting errors."""
        for connection in list(self._connections):
            connection.close()

    def close(self) -> None:
        self._timer.cancel()
        for listener in self._sockets:
            listener.close()
        self.hang_up()

    @property
    def connections(self) -> int:
        return len(self._connections)

    def drop_removed_servers(self) -> None:
        """Stop serving the servers that are no longer in the Raft configuration.

        Their connections are closed after `FAREWELL_S` seconds. The delay lets pending responses through, because a
        server may have requested its own removal and still be waiting for the reply.
        """
        for connection, peer in self._connections.items():
            if peer.role == "server" and self._server_key(peer.key_hash) is None:
                peer.role = REMOVED
                self._loop.call_later(FAREWELL_S, connection.abort, "no longer a server of this cluster")

    def cut_off(self, key_hash: str) -> None:
        """Close all connections that were authenticated with this key, because it has been revoked."""
        for connection in list(self._of_node.get(key_hash, ())):
            connection.abort("its key was revoked")

    def cut_off_revoked(self) -> None:
        """Close the connections of all revoked keys."""
        for key_hash in list(self._of_node):
            if key_hash in self._node.tables.revoked.rows:
                self.cut_off(key_hash)

    def disconnect_clients(self) -> None:
        """Close the connections of all client agents, whose keys are checked again when they reconnect."""
        for connection, peer in list(self._connections.items()):
            if peer.role != "server" and not peer.local:
                connection.abort("its key must be checked again")

    def _drop_silent(self) -> None:
        self._timer = self._loop.call_later(1.0, self._drop_silent)
        now = self._loop.time()
        for connection in [c for c in self._connections if now - c.heard_at > SILENT_S]:
            connection.abort("silent")
        if self.capacity.is_due:
            streams = max([len(served.streams) for served in self.agents.sessions.values()], default=0)
            members = len(self._node.tables.members.rows)
            members_max = clients_max(self._node.tables.level)
            self.capacity.look(self.connections, members, members_max, streams, STREAMS_MAX)

    async def _accept(self, listener: socket.socket, serve: Callable[[socket.socket, str], Awaitable[None]]) -> None:
        while True:
            try:
                accepted, address = await accept(listener)
            except OSError:
                return  # this server stops
            if has_hung_up(accepted):  # much cheaper than finding out in a TLS handshake
                accepted.close()
                continue
            self._spawn(self._admit(accepted, address or "local", serve))

    async def _admit(
        self, accepted: socket.socket, address: str, serve: Callable[[socket.socket, str], Awaitable[None]]
    ) -> None:
        """Authenticate and serve a newly accepted connection with `serve`. Errors are logged and never raised."""
        try:
            await serve(accepted, address)
        except ClosedWithoutData:
            accepted.close()
        except (OSError, ssl.SSLError, TimeoutError) as e:
            self._reject(address, explain(e))
            accepted.close()
        except Exception as e:
            conditions.report_defect("RPC connections", e, peer=address)
            accepted.close()

    def _reject(self, address: str, reason: str) -> None:
        self.rejected += 1
        self._rejects.warn("rejected a connection", peer=address, reason=reason)

    async def _tls(
        self, accepted: socket.socket, address: str, handshakes: Handshakes, *, is_gateway: bool = False
    ) -> None:
        connection, first = self._expecting(address)
        serve_link: Serve | None = None
        is_of_a_site = False

        def forwarded(source: str) -> None:
            """Judge the connection by its source. Only a gateway's claim is believed."""
            nonlocal address, is_of_a_site
            address = source if is_gateway else address
            is_of_a_site = True
            if address not in self._wan_networks:
                raise PermissionError(f"{OUTSIDE_WAN}: it comes through a mesh gateway, from {address}")
            if address not in self._networks and not self._admits_outsider(address):
                raise PermissionError(f"{OUTSIDE}: it comes through a mesh gateway, from {address}")

        def select(client_hello: bytes) -> ssl.SSLContext | None:
            nonlocal serve_link, is_of_a_site
            is_of_a_site = is_of_a_site or may_have_link_name(client_hello)
            context, serve_link = (self._links and self._links.select(client_hello)) or (None, None)
            if serve_link is not None and address not in self._wan_networks:
                raise PermissionError(OUTSIDE_WAN)
            return context

        try:
            group = self._through_gateways if is_gateway else None
            await handshakes.handshake(accepted, lambda: connection, group, select=select, forwarded=forwarded)
        except BaseException as e:
            connection.abort("no TLS")  # break the reference cycle through its callbacks
            if serve_link is not None and isinstance(e, ssl.SSLCertVerificationError):
                raise PermissionError("the peer has no certificate of the linked datacenter that it names") from None
            if serve_link is not None and isinstance(e, ssl.SSLError | ConnectionError):
                raise PermissionError("a server of another datacenter ended the TLS handshake of a link") from None
            raise
        ssl_object = connection.ssl_object
        if ssl_object is None:
            raise ConnectionResetError("closed after the handshake")
        if serve_link is not None:
            await self._greet(connection, first, Peer(key_hash="", address=address, role="link"), serve_link)
            return
        try:
            public_key = peer_public_key(ssl_object)
            node_id, name = peer_node(ssl_object)
            key_hash = peer_key_hash(ssl_object)
        except ValueError as e:
            connection.abort("not a node")
            self._reject(address, str(e))
            return
        peer = Peer(
            key_hash=key_hash,
            address=address,
            public_key=public_key,
            node_id=node_id,
            name=name,
            ca_key=peer_ca_key(ssl_object),
            join_token=peer_join_token(ssl_object),
        )
        await self._greet(connection, first, peer, self._serve_site if is_of_a_site else None)

    async def _local(self, accepted: socket.socket, address: str) -> None:
        process = peer_process(accepted)
        if not process.is_trusted:
            accepted.close()
            self.rejected += 1
            self._rejects.warn("rejected a connection on the local socket", uid=process.uid, pid=process.pid)
            return
        connection, first = self._expecting(address)
        connection.is_of_the_cluster()
        await self._loop.connect_accepted_socket(lambda: connection, accepted)
        await self._greet(connection, first, Peer(key_hash="", address="", local=True))

    def _expecting(self, address: str) -> tuple[FrameConnection, asyncio.Future[bytes]]:
        """Return a new connection and a future for its first frame, which may arrive together with the handshake."""
        first: asyncio.Future[bytes] = self._loop.create_future()
        first.add_done_callback(lambda f: f.cancelled() or f.exception())  # mark the exception as retrieved
        connection = FrameConnection(frame_bytes_max=HELLO_BYTES_MAX)

        def on_first(payload: bytes) -> None:
            if first.done():
                self._reject(address, "sent a request before the handshake completed")
                connection.abort("sent a request before the handshake completed")
            else:
                first.set_result(payload)

        connection.on_frame = on_first

        def lost(reason: str) -> None:
            if not first.done():
                first.set_exception(ConnectionError(reason))
            elif reason.startswith(_VIOLATIONS):  # between the hello and its answer
                self._reject(address, reason)

        connection.on_lost = lost
        return connection, first

    async def _greet(
        self, connection: FrameConnection, first: asyncio.Future[bytes], peer: Peer, serve: Serve | None = None
    ) -> None:
        where = peer.address or "local"
        try:
            async with asyncio.timeout(HELLO_S):
                message = read_hello(await first)
            await (serve or self._serve)(connection, peer, message)
        except RostraError as e:
            if isinstance(e, NoLeader):
                self._rejects.info(
                    "a node must wait before it can join", key=peer.name, node=peer.name, peer=where, reason=e.message
                )
            elif e.reason is Reason.CLONE:
                self.rejected += 1  # `screen` has logged it
            else:
                self._reject(where, e.message)
            connection.send(hello_error(e))
            connection.close()
        except TimeoutError:
            self._reject(where, "no hello in time")
            connection.abort("no hello")
        except ConnectionError as e:
            if peer.local:
                log.debug("a connection to the local socket ended without a hello")  # an agent's liveness check
            else:
                self._reject(where, f"no hello: {e}")
            connection.abort("no hello")
        except BaseException:
            connection.abort("failed")
            raise
        finally:
            del first  # break the cycle future -> exception -> traceback -> this frame

    # -- what a connection is for -----------------------------------------------------------------------------

    async def _serve_site(self, connection: FrameConnection, peer: Peer, message: dict[str, object]) -> None:
        """Serve a connection that may have come through a mesh gateway, and so from outside the allowed networks."""
        if str(message.get("protocol")) not in self._site_protocols:
            raise Denied("only links between datacenters may pass through a mesh gateway")
        await self._serve(connection, peer, message)

    def _trusts_ca(self, ca_key: bytes) -> bool:
        """While the Raft log is replayed, the CAs in this server's TLS files can be newer than those of the state."""
        tables = self._node.store.tables
        is_replaying = self._node.raft is None and tables.cluster.rows
        if is_replaying and (installed := self._installed_cas()):
            return has_key(installed, ca_key)
        return is_trusted(tables, ca_key)

    async def _serve(self, connection: FrameConnection, peer: Peer, message: dict[str, object]) -> None:
        """Check what all protocols over node TLS have in common, and serve the one that the hello names."""
        protocol = str(message.get("protocol"))[:32]
        is_of_a_site = protocol in self._site_protocols
        if not is_of_a_site and not peer.local and peer.address not in self._networks:
            raise Denied(OUTSIDE, Reason.ADDRESS_NOT_ALLOWED)
        if is_of_a_site and not peer.local and peer.address not in self._wan_networks:
            raise Denied(OUTSIDE_WAN, Reason.ADDRESS_NOT_ALLOWED)
        peer.level = level_in(message)
        peer.hold = hold_in(message)
        peer.version = version_in(message)
        cluster = text_in(message, "cluster", 64)
        ours = self._node.cluster_id
        if cluster and ours and cluster != ours and not is_of_a_site:
            raise Denied(f"the peer belongs to cluster {cluster}, this server to {ours}", Reason.OTHER_CLUSTER)
        name = text_in(message, "name", 64)
        node_id = text_in(message, "node_id", 64)
        if peer.local:
            peer.name = name
            peer.node_id = node_id
        elif name != peer.name or (node_id and node_id != peer.node_id):
            raise Denied(f"the handshake names node {name!r}, but the certificate belongs to {peer.name!r}")
        if not is_node_name(peer.name):
            raise BadRequest(f"the hello names no node: {NODE_NAME_RULE}")
        self._check_revoked(peer)
        if peer.ca_key and not is_of_a_site and not self._trusts_ca(peer.ca_key):
            raise Denied(
                "the certificate of this node is of a former cluster CA: without `encrypt` it needs a join token",
                Reason.PREVIOUS_CA,
            )
        self._check_level(peer, message, is_own_node=protocol != "knock" and not is_of_a_site)
        if self._check_newcomer is not None and protocol in _OF_NEWCOMERS:
            await self._check_newcomer(connection, peer, message)
        if is_of_a_site:
            await self._site_protocols[protocol](connection, peer, message)
            return
        if peer.join_token.startswith(LINK_TOKEN_ID):
            raise Denied("a link token can only be used to establish a link")
        if protocol != "knock" and bool(peer.join_token) != (protocol == "join"):
            raise Denied("a join token can only be used to join")
        if protocol not in self._protocols:
            raise Unknown(
                f"unknown protocol {protocol!r} of a peer that announces version {peer.version or 'none'}",
                Reason.UNKNOWN_PROTOCOL,
            )
        if self._screen is not None:
            await self._screen(connection, peer, message)
            self._check_revoked(peer)  # the key may have been revoked meanwhile
            if not connection.open:
                return
        await self._protocols[protocol](connection, peer, message)

    def _check_level(self, peer: Peer, message: dict[str, object], *, is_own_node: bool) -> None:
        """Raise Denied if an authenticated peer is too old. `is_own_node`: it wants to be a node of this cluster."""
        if not (outdated := outdated_peer(peer.name, message)):
            return
        if is_own_node and (not peer.local or peer.name == self._node.name):
            self._node.refused_nodes.note(peer.name, peer.key_hash, outdated, self._node.store.index)
        raise Denied(unsupported(outdated), Reason.LEVEL_TOO_LOW)

    def _admit_server(self, connection: FrameConnection, peer: Peer, message: dict[str, object]) -> None:
        """Give the peer the role of a server. Raises Denied unless it is a server of this cluster."""
        protocol = message["protocol"]
        server_id = self._server_key(peer.key_hash) if peer.key_hash else None
        if server_id is None and protocol == "raft" and peer.key_hash:
            server_id = self._introduced_key(peer.key_hash)
        if server_id is None and self._node.raft is None:  # it knows at most the cluster's first servers
            raise NoLeader(f"{self._node.name} is starting, and has not loaded the list of servers yet")
        if server_id is None or server_id != peer.node_id:
            raise Denied(f"{not_a_server(self._node, peer)} ({protocol} connection refused)")
        if reason := self._node.level.refusal(peer.name, peer.version, peer.level):
            raise Denied(reason)
        peer.role = "server"
        self._met(server_id, message)
        connection.is_of_the_cluster()

    async def _serve_raft(self, connection: FrameConnection, peer: Peer, message: dict[str, object]) -> None:
        self._admit_server(connection, peer, message)
        connection.send(hello("raft", **self._about()))
        connection.flush()
        self._accept_raft(peer.node_id, connection)

    async def _serve_peer(self, connection: FrameConnection, peer: Peer, message: dict[str, object]) -> None:
        self._admit_server(connection, peer, message)
        self._take(connection, peer, self.dispatcher.handle_peer)

    async def _serve_bootstrap(self, connection: FrameConnection, peer: Peer, message: dict[str, object]) -> None:
        peer.about = message
        self._take(connection, peer, self.dispatcher.handle_bootstrap)

    async def _serve_join(self, connection: FrameConnection, peer: Peer, message: dict[str, object]) -> None:
        peer.about = message
        self._take(connection, peer, self.dispatcher.handle_join)

    async def _serve_knock(self, connection: FrameConnection, peer: Peer, message: dict[str, object]) -> None:
        """Answer an admission check. It writes nothing, and does not count as a sign of life."""
        peer.about = message
        answer = {"refusal": await self._refusal(peer), "at_ms": int(self._node.trusted_clock.host_time() * 1000)}
        near = () if peer.join_token else self.capacity.near()
        quorum = {"has_leader": self._node.leader_id is not None, "is_server": bool(self._server_key(peer.key_hash))}
        connection.send(hello("ok", **self._about(), **answer, **quorum, near=near))
        connection.close()

    async def _serve_agent(self, connection: FrameConnection, peer: Peer, message: dict[str, object]) -> None:
        if peer.local and self._node.cluster_id and self._node.raft is None:
            await wait_at_most(REPLAY_WAIT_S, self._node.replayed.wait())
        peer.about = message
        self.dispatcher.returning.connecting(peer)
        await self._enrol(peer)
        peer.about = {}  # only enrolment reads it
        self._check_revoked(peer)  # the key may have been revoked during enrolment
        served = self._take(connection, peer, self.dispatcher.handle_rpc)
        if served is not None:
            self.agents.took(peer, served)

    def _check_revoked(self, peer: Peer) -> None:
        if (revoked := self._node.store.tables.revoked.get(peer.key_hash)) is not None:
            raise Denied(f"this node's key was revoked under the name {revoked.name}", Reason.REVOKED_KEY)

    def _take(
        self, connection: FrameConnection, peer: Peer, handle: Callable[[Served, int, str, Sequence[object]], None]
    ) -> Served | None:
        if not connection.open:
            return None
        served = Served(
            connection,
            handle,
            peer,
            unforeseen=unforeseen,
            malformed=log_malformed,
            unknown=self.dispatcher.log_unknown,
        )
        self._connections[connection] = peer
        of_node = self._of_node.setdefault(peer.key_hash, {})
        of_node[connection] = None

        def lost(reason: str) -> None:
            self._connections.pop(connection, None)
            of_node.pop(connection, None)
            if not of_node and self._of_node.get(peer.key_hash) is of_node:
                del self._of_node[peer.key_hash]
            served.on_lost(reason)
            self.agents.lost(peer, served)
            if reason.startswith(_VIOLATIONS):
                self.dropped += 1
                self._rejects.warn("dropped a connection", key=peer.name, node=peer.name, reason=reason)

        connection.on_frame = served.on_frame
        connection.on_lost = lost
        connection.raise_bound(PEER_FRAME_BYTES_MAX if peer.role == "server" else RPC_FRAME_BYTES_MAX)
        shared = {HELLO_FIELD: self._record_id} if peer.local and self._record_id else {}
        connection.send(hello("ok", **self._about(), **shared))
        while not peer.local and len(of_node) > CONNECTIONS_OF_A_NODE_MAX:
            next(iter(of_node)).abort("too many connections of one node")
        return served
