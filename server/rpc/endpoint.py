"""Who may talk to this server, and which verb goes where.

Two doors: TCP (mTLS always, 8300) and a Unix socket for the agent of this host (the kernel says who it is). The hello
decides what a connection is for: "rpc" an agent, "peer" and "raft" another server of the replicated member list,
"bootstrap" a server that has no cluster yet, "join" a node with a join token, "knock" a node that only asks whether it
would be let in. Everything else is closed with one rate-limited line. A peer gets an error
or its connection's end at worst: nothing that it sends may end this process or fill it.
"""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import struct
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from rostra.acl.authorizer import EVERYTHING, Authorizer
from rostra.runtime.accept import accept
from rostra.runtime.log import RateLimited, get
from rostra.runtime.networks import OUTSIDE, Networks
from rostra.runtime.tls.contexts import (
    HANDSHAKE_S,
    ClosedWithoutData,
    Handshakes,
    explain,
    peer_ca_key,
    peer_join_token,
    peer_key_hash,
    peer_node,
    peer_public_key,
)
from rostra.runtime.tls.enrolment_ca import OF_PREVIOUS_CA
from rostra.server.node.server_node import ServerNode
from rostra.server.node.watches import bytes_of, hashes_of
from rostra.server.rpc.agent_sessions import Agents
from rostra.server.rpc.arguments import Peer, caller_of_peer, index_in, origin_in, text_in
from rostra.server.rpc.capacity import Capacity
from rostra.server.rpc.listeners import has_hung_up, listen_locally
from rostra.server.rpc.method import MethodHandler
from rostra.server.rpc.outcomes import AgentWrite, Proposed
from rostra.server.state.acl import PERMISSIONS_KEY, last_expiry_ms
from rostra.server.state.cluster_ca import is_trusted
from rostra.server.state.commands import COMMAND_VOCABULARY, EDGE_VOCABULARY, QUERY_VOCABULARY
from rostra.server.state.dedup import clients_max
from rostra.server.state.operator import SetAutopilot
from rostra.server.state.txn import Transact
from rostra.server.state.watch_keys import watch_key_hash
from rostra.wire.bounds import NAME_CHARS_MAX, NODE_NAME_RULE, check_arguments, is_node_name
from rostra.wire.caller import Caller, read_caller
from rostra.wire.codec import Unknown
from rostra.wire.connection import FrameConnection
from rostra.wire.errors import MESH_DISABLED, BadRequest, Denied, Internal, NoLeader, RostraError, TooLarge
from rostra.wire.feature_level import LEVEL, level_in, version_in
from rostra.wire.frames import PEER_FRAME_BYTES_MAX, RPC_FRAME_BYTES_MAX
from rostra.wire.methods.members import NODE_JOIN
from rostra.wire.rpc import (
    CHUNK_BYTES,
    DONE,
    END,
    FULL,
    HIDES,
    Served,
    ServedBytes,
    ServedStream,
    check_hello,
    hello,
    hello_error,
    pack_rows,
)

log = get("rpc")

HELLO_S = HANDSHAKE_S
HELLO_BYTES_MAX = 16 << 10
#: Agents and servers ping every 0.5 to 1 s. A peer that is silent for this long is gone although no packet said so.
SILENT_S = 15.0
#: The role of a server's connection once the server is no longer in the list, and for how long it stays open.
FORMER, FAREWELL_S = "former server", 2.0
#: What one node may have open here: a session, the one before it that is not known to be lost, a greeting or two.
CONNECTIONS_OF_A_NODE_MAX = 8
#: Streams (watches and large reads) of one connection. An agent has one for each distinct query of its host.
STREAMS_MAX = 8192
#: What a node asks for that shows a join token.
#: Of these a connection has few: an agent opens one for a person who waits for it.
BYTE_STREAMS_MAX = 16
#: An agent is one client of the log. Each remembered client costs every server memory, and the oldest is forgotten.
CLIENTS_OF_A_CONNECTION_MAX = 8
#: Answers up to this many rows are evaluated in one go; larger ones in slices, by `node/watches.py`.
SMALL_ANSWER_ROWS = 32

_Answer = Callable[[Any, ServedStream, Authorizer], None]
#: The queries and RPC methods that a server refuses while `connect.enabled` is false.
_OF_MESH_CA = frozenset(
    ("ca.roots", "ca.config", "ca.status", "ca.configure", "ca.rotate", "ca.request", "ca.import", "connect.sign")
)


class Endpoint:
    """The listeners of one server."""

    def __init__(
        self,
        node: ServerNode,
        *,
        spawn: Callable[..., asyncio.Task[Any]],
        server_key: Callable[[str], str | None],
        stranger_key: Callable[[str], str | None] = lambda key_hash: None,
        enrol: Callable[[Peer], Awaitable[None]],
        refusal: Callable[[Peer], Awaitable[str]] = lambda peer: asyncio.sleep(0, ""),
        accept_raft: Callable[[str, FrameConnection], None],
        bootstrap: Callable[[str, dict[str, Any], Peer], dict[str, Any]],
        handlers: dict[str, MethodHandler],
        about: Callable[[], dict[str, Any]],
        met: Callable[[str, dict[str, Any]], None] = lambda server_id, hello: None,
        mesh_enabled: bool = True,
    ) -> None:
        self._node, self._spawn = node, spawn
        self._disabled = frozenset() if mesh_enabled else _OF_MESH_CA
        self._met = met  # (server id, its hello): a server of the list has connected
        self._server_key = server_key  # key hash -> server id in the replicated member list, or None
        self._stranger_key = stranger_key  # the same of servers that were introduced: for Raft only
        self._enrol, self._accept_raft, self._bootstrap = enrol, accept_raft, bootstrap
        self._refusal = refusal  # why a node would not be let in, or ""
        self._handlers, self._about = handlers, about
        self._rejects = RateLimited(log, 10.0)
        #: Connections that were closed: at the door, and later for what their peer sent or did not do.
        self.rejected = self.dropped = 0
        self._loop = asyncio.get_running_loop()
        self._sockets: list[socket.socket] = []
        self.agents = Agents(self._loop.time)
        self.capacity = Capacity()
        self._connections: dict[FrameConnection, Peer] = {}
        self._of_node: dict[str, dict[FrameConnection, None]] = {}
        self._timer = self._loop.call_later(1.0, self._drop_silent)

    # -- doors ------------------------------------------------------------------------------------------------

    def listen_tcp(
        self,
        listener: socket.socket,
        context: Callable[[], ssl.SSLContext],
        has_server: Callable[[str], bool],
        networks: Sequence[str] = (),
    ) -> None:
        """Accept nodes from `networks` (CIDRs; none means all).

        Peers from an address that `has_server` have their own queue, so that no fleet keeps the quorum from forming.
        """
        listener.setblocking(False)
        self._sockets.append(listener)
        servers, others = Handshakes(context), Handshakes(context)
        allowed = Networks(networks)

        async def serve(accepted: socket.socket, address: str) -> None:
            if address not in allowed:
                raise PermissionError(OUTSIDE)
            await self._tls(accepted, address, servers if has_server(address) else others)

        self._spawn(self._accept(listener, serve))

    def listen_unix(self, path: Path) -> None:
        listener = listen_locally(path)
        listener.setblocking(False)
        self._sockets.append(listener)
        self._spawn(self._accept(listener, self._local))

    def hang_up(self) -> None:
        """This server stops: who is connected goes on elsewhere at once, where a refusal would be an answer."""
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

    def drop_former_servers(self) -> None:
        """The list of servers has changed: who is not in it any more speaks as one no longer.

        It gets the answers that it waits for: it may have asked for its own removal.
        """
        for connection, peer in self._connections.items():
            if peer.role == "server" and self._server_key(peer.key_hash) is None:
                peer.role = FORMER
                self._loop.call_later(FAREWELL_S, connection.abort, "no longer a server of this cluster")

    def cut_off(self, key_hash: str) -> None:
        """A node's key was revoked."""
        for connection in list(self._of_node.get(key_hash, ())):
            connection.abort("its key was revoked")

    def _drop_silent(self) -> None:
        self._timer = self._loop.call_later(1.0, self._drop_silent)
        now = self._loop.time()
        for connection in [c for c in self._connections if now - c.heard_at > SILENT_S]:
            connection.abort("silent")
        if self.capacity.is_due:
            streams = max([len(served.streams) for served in self.agents.sessions.values()], default=0)
            members, members_max = len(self._node.tables.members.rows), clients_max(self._node.tables.level)
            self.capacity.look(self.connections, members, members_max, streams, STREAMS_MAX)

    async def _accept(self, listener: socket.socket, serve: Callable[[socket.socket, str], Awaitable[None]]) -> None:
        while True:
            try:
                accepted, address = await accept(listener)
            except OSError:
                return  # this server stops
            if has_hung_up(accepted):  # the door would find that, too, for the price of three pings
                accepted.close()
                continue
            self._spawn(self._admit(accepted, address or "local", serve))

    async def _admit(
        self, accepted: socket.socket, address: str, serve: Callable[[socket.socket, str], Awaitable[None]]
    ) -> None:
        """A stranger is at the door. Nothing that he makes happen may leave this function."""
        try:
            await serve(accepted, address)
        except ClosedWithoutData:
            accepted.close()
        except (OSError, ssl.SSLError, TimeoutError) as e:
            self._reject(address, explain(e))
            accepted.close()
        except Exception as e:
            log.err("unexpected error on a connection", peer=address, exc_info=e)
            accepted.close()

    def _reject(self, address: str, reason: str) -> None:
        self.rejected += 1
        self._rejects.warn("rejected a connection", peer=address, reason=reason)

    async def _tls(self, accepted: socket.socket, address: str, handshakes: Handshakes) -> None:
        connection, first = self._expecting(address)
        try:
            await handshakes.handshake(accepted, lambda: connection)
        except BaseException:
            connection.abort("no TLS")  # its callbacks hold it
            raise
        ssl_object = connection.ssl_object
        if ssl_object is None:
            raise ConnectionResetError("closed after the handshake")
        try:
            public_key, (node_id, name) = peer_public_key(ssl_object), peer_node(ssl_object)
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
        await self._greet(connection, first, peer)

    async def _local(self, accepted: socket.socket, address: str) -> None:
        pid, uid, _ = struct.unpack("3i", accepted.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        if uid not in (0, os.geteuid()):
            accepted.close()
            self.rejected += 1
            self._rejects.warn("rejected a connection on the local socket", uid=uid, pid=pid)
            return
        connection, first = self._expecting(address)
        connection.is_of_the_cluster()
        await self._loop.connect_accepted_socket(lambda: connection, accepted)
        await self._greet(connection, first, Peer(key_hash="", address="", local=True))

    def _expecting(self, address: str) -> tuple[FrameConnection, asyncio.Future[bytes]]:
        """A connection and its first frame, which may arrive with the end of the handshake."""
        first: asyncio.Future[bytes] = self._loop.create_future()
        first.add_done_callback(lambda f: f.cancelled() or f.exception())  # nobody may be left to look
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

    async def _greet(self, connection: FrameConnection, first: asyncio.Future[bytes], peer: Peer) -> None:
        where = peer.address or "local"
        try:
            async with asyncio.timeout(HELLO_S):
                message = check_hello(await first)
            await self._serve(connection, peer, message)
        except RostraError as e:
            if isinstance(e, NoLeader):
                self._rejects.info(
                    "a node must wait before it can join", key=peer.name, node=peer.name, peer=where, reason=e.message
                )
            else:
                self._reject(where, e.message)
            connection.send(hello_error(e))
            connection.close()
        except TimeoutError:
            self._reject(where, "no hello in time")
            connection.abort("no hello")
        except ConnectionError as e:
            if peer.local:
                log.debug("a connection to the local socket ended without a hello")  # an agent looked whether we live
            else:
                self._reject(where, f"no hello: {e}")
            connection.abort("no hello")
        except BaseException:
            connection.abort("failed")
            raise
        finally:
            del first  # it holds its exception, whose traceback holds this frame

    # -- what a connection is for -----------------------------------------------------------------------------

    async def _serve(self, connection: FrameConnection, peer: Peer, message: dict[str, Any]) -> None:
        protocol = message.get("protocol")
        peer.level, peer.version = level_in(message), version_in(message)
        cluster = text_in(message, "cluster", 64)
        ours = self._node.cluster_id
        if cluster and ours and cluster != ours:
            raise Denied(f"the peer belongs to cluster {cluster}, this server to {ours}")
        name, node_id = text_in(message, "name", 64), text_in(message, "node_id", 64)
        if peer.local:
            peer.name, peer.node_id = name, node_id
        elif name != peer.name or (node_id and node_id != peer.node_id):
            raise Denied(f"the handshake names node {name!r}, but the certificate belongs to {peer.name!r}")
        if not is_node_name(peer.name):
            raise BadRequest(f"the hello names no node: {NODE_NAME_RULE}")
        self._check_revoked(peer)
        if peer.ca_key and not is_trusted(self._node.store.tables, peer.ca_key):
            raise Denied(f"{OF_PREVIOUS_CA}: without `encrypt` it needs a join token")
        if protocol != "knock" and bool(peer.join_token) != (protocol == "join"):
            raise Denied("a join token can only be used to join")
        if protocol in ("raft", "peer"):
            server_id = self._server_key(peer.key_hash) if peer.key_hash else None
            if server_id is None and protocol == "raft" and peer.key_hash:
                server_id = self._stranger_key(peer.key_hash)
            if server_id is None or server_id != peer.node_id:
                raise Denied(f"{self._no_server(peer)} ({protocol} connection refused)")
            if reason := self._node.level.refusal(peer.name, peer.version, peer.level):
                raise Denied(reason)
            peer.role = "server"
            self._met(server_id, message)
            connection.is_of_the_cluster()
            if protocol == "raft":
                connection.send(hello("raft", **self._about()))
                connection.flush()
                self._accept_raft(server_id, connection)
                return
            self._take(connection, peer, self._handle_peer)
        elif protocol == "bootstrap":
            self._take(connection, peer, self._handle_bootstrap)
        elif protocol == "join":
            peer.about = message
            self._take(connection, peer, self._handle_join)
        elif protocol == "knock":
            # It only asks whether it would be let in: nothing is written, and no node counts as alive by it.
            peer.about = message
            answer = {"refusal": await self._refusal(peer), "at_ms": self._node.wall_ms()}
            near = () if peer.join_token else self.capacity.near()
            connection.send(hello("ok", **self._about(), **answer, near=near))
            connection.close()
        elif protocol == "rpc":
            peer.about = message
            await self._enrol(peer)
            peer.about = {}  # only enrolment reads it
            self._check_revoked(peer)  # perhaps meanwhile
            served = self._take(connection, peer, self._handle_rpc)
            if served is not None:
                self.agents.took(peer, served)
        else:
            raise Unknown(
                f"unknown protocol {str(protocol)[:32]!r} of a peer that announces version {peer.version or 'none'}"
            )

    def _check_revoked(self, peer: Peer) -> None:
        if (revoked := self._node.store.tables.revoked.get(peer.key_hash)) is not None:
            raise Denied(f"this node's key was revoked under the name {revoked.name}")

    def _no_server(self, peer: Peer) -> str:
        """What is told to one that speaks as a server of this cluster and is none."""
        row = self._node.store.tables.members.get(peer.name)
        if row is not None and row.role == "server" and row.key_hash == peer.key_hash and row.status == "left":
            return (
                f"{peer.name} was removed from this cluster: stop it, or admit it again with"
                f" `rostra operator raft add-peer {peer.name}` on one of its servers"
            )
        return f"{peer.name} is not a server of this cluster"

    def _take(
        self, connection: FrameConnection, peer: Peer, handle: Callable[[Served, int, str, Sequence[Any]], None]
    ) -> Served | None:
        if not connection.open:
            return None
        served = Served(connection, handle, peer, unforeseen=self._unforeseen, unknown=self._unknown)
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
        connection.send(hello("ok", **self._about()))
        while not peer.local and len(of_node) > CONNECTIONS_OF_A_NODE_MAX:
            next(iter(of_node)).abort("too many connections of one node")
        return served

    # -- verbs ------------------------------------------------------------------------------------------------

    def _handle_rpc(self, served: Served, request_id: int, verb: str, arguments: Sequence[Any]) -> None:
        if verb == "write":
            self._write(served, request_id, arguments)
        elif self._disabled and verb in ("read", "watch", "act") and str(arguments[0]) in self._disabled:
            raise RostraError(MESH_DISABLED)
        elif verb in ("read", "watch") and self._node.raft is None:
            raise NoLeader("No cluster leader: this server has not read its log yet")
        elif verb == "read":
            kind, args, min_index, caller = arguments
            query, min_index = _query(served, kind, args), index_in(min_index)
            may_see = partial(self._node.check_query, query, read_caller(caller))
            can = may_see() if self._node.store.index >= min_index else None
            self._node.counts["reads"] += 1
            self._once_at(min_index, self._read_now, query, served.open_stream(request_id), can, may_see)
        elif verb == "barrier":
            mode, since = arguments
            served.count_question()
            self._barrier(served, request_id, mode, index_in(since))
        elif verb == "watch":
            kind, args, caller, *seen = arguments
            query, min_index = _query(served, kind, args), index_in(seen[0]) if seen else 0
            caller = read_caller(caller)
            may_see = partial(self._node.check_query, query, caller)
            can = may_see() if self._node.store.index >= min_index else None
            self._node.counts["watches_opened"] += 1
            offer = self._node.watches.answers.offered(seen[1] if len(seen) > 1 else None, served.peer.key_hash)
            subscribe = partial(self._node.watches.subscribe, caller=caller, offer=offer)
            self._once_at(min_index, subscribe, query, served.open_stream(request_id), can, may_see)
        elif verb == "act":
            kind, args, caller = arguments
            self._call_method(served, request_id, kind, args, read_caller(caller))
        elif verb == "stream":
            kind, args, caller = arguments
            self._stream(served, request_id, kind, args, read_caller(caller))
        elif verb == "ping":
            served.count_question()
            known, contact_ms = self._node.contact()
            served.reply(request_id, (known, contact_ms))
        else:
            raise Unknown(f"unknown verb {verb[:64]!r}")

    def _handle_peer(self, served: Served, request_id: int, verb: str, arguments: Sequence[Any]) -> None:
        """Verbs between servers."""
        if served.peer.role == FORMER and tuple(arguments[:1]) != ("ping",):
            if verb in ("propose", "index"):  # it speaks for its clients, to whom another server is a leader
                raise NoLeader(f"No cluster leader: {self._no_server(served.peer)}")
            raise Denied(self._no_server(served.peer))
        if verb == "propose":
            origin, kind, args, actor, source, *caller = arguments
            proposed = Proposed(served, request_id)
            self._node.append(proposed, origin_in(origin), kind, args, actor, source, caller_of_peer(caller))
        elif verb == "index":
            (mode,) = arguments
            self._spawn(self._settle(*_answers(served, request_id), partial(self._node.leader_index, mode)))
        elif verb == "act":
            kind, args, *caller = arguments
            self._call_method(served, request_id, kind, args, caller_of_peer(caller))
        else:
            raise Unknown(f"unknown verb {verb[:64]!r} between servers")

    def _handle_join(self, served: Served, request_id: int, verb: str, arguments: Sequence[Any]) -> None:
        if verb != "join":
            raise Denied("a join token can only be used to join")
        self._call_method(served, request_id, NODE_JOIN, {}, None)

    def _handle_bootstrap(self, served: Served, request_id: int, verb: str, arguments: Sequence[Any]) -> None:
        (args,) = arguments
        if not isinstance(args, dict):
            raise BadRequest("the arguments of a greeting are a map")
        served.reply(request_id, self._bootstrap(verb, args, served.peer))

    def _write(self, served: Served, request_id: int, arguments: Sequence[Any]) -> None:
        origin, kind, args, caller = arguments
        peer, origin, caller = served.peer, origin_in(origin), read_caller(caller)
        if kind not in _EDGE_KINDS:
            if kind not in COMMAND_VOCABULARY:
                raise Unknown(f"unknown command {str(kind)[:64]!r}")
            raise Denied(f"{kind} is not a command for agents")
        if kind == Transact.kind:
            for _, fields in COMMAND_VOCABULARY.decode(kind, args).parts:
                check_arguments(fields)
        elif served.request_bytes > NAME_CHARS_MAX or kind not in _FLAT_KINDS:
            check_arguments(args)
            if kind == SetAutopilot.kind and args.get("auto_admit_servers") and not peer.local:
                # A server gets every secret of the cluster. A node that may only enrol must not make a server of
                # itself.
                raise Denied("AutoAdmitServers can only be set from a server's host: run the command there")
        clients = peer.clients
        if origin[0] not in clients:
            if len(clients) >= CLIENTS_OF_A_CONNECTION_MAX:
                raise Denied(f"more than {CLIENTS_OF_A_CONNECTION_MAX} clients write on one connection")
            clients.add(origin[0])
        source = peer.address if not caller.address else f"{caller.address} via {peer.address or peer.name}"
        AgentWrite(self._node, origin, kind, args, peer.name, source, caller).answer(served, request_id)

    def _once_at(
        self,
        min_index: int,
        answer: _Answer,
        query: Any,
        stream: ServedStream,
        can: Authorizer | None,
        may_see: Callable[[], Authorizer],
    ) -> None:
        """`answer` when this server has caught up with what its asker has seen elsewhere. Until then `can` is None, for
        it may not know the token yet."""
        store = self._node.store
        if can is None or store.is_partly:
            self._spawn(self._later(max(min_index, store.index + store.is_partly), answer, query, stream, may_see))
        else:
            answer(query, stream, can)

    async def _later(
        self, min_index: int, answer: _Answer, query: Any, stream: ServedStream, may_see: Callable[[], Authorizer]
    ) -> None:
        if stream.cancelled:
            return
        stream.on_cancel = asyncio.current_task().cancel  # type: ignore[union-attr]
        try:
            await self._node.at_least(min_index)
            if not stream.cancelled:
                answer(query, stream, may_see())
        except RostraError as e:
            stream.fail(e)
        except Exception as e:
            stream.fail(self._unforeseen("read", e))

    def _read_now(self, query: Any, stream: ServedStream, can: Authorizer) -> None:
        try:
            evaluation = self._node.store.evaluate(query, can)
            if len(evaluation.keys) > SMALL_ANSWER_ROWS:
                self._node.watches.subscribe(query, stream, can, once=True)
                return
            rows = evaluation.step(SMALL_ANSWER_ROWS)
            if sum(bytes_of(row) for _, row in rows) > CHUNK_BYTES:
                self._node.watches.subscribe(query, stream, can, once=True)
                return
        except RostraError as e:
            stream.fail(e)
            return
        flags = FULL | DONE | END | (HIDES if evaluation.hides else 0)
        stream.send(pack_rows(flags, evaluation.index, hashes_of(evaluation.watch_keys), rows, ()), end=True)

    def _barrier(self, served: Served, request_id: int, mode: str, since: int) -> None:
        node = self._node
        raft = node.raft
        if raft is not None and (
            mode == "stale" or (mode == "default" and raft.is_leader and raft.lease_valid() and raft.applied_all)
        ):
            node.counts["barriers"] += 1
            self._reply_barrier(served, request_id, since)
        elif mode == "consistent" and raft is not None and raft.is_leader:
            # Without a task: each would be one more turn of the loop for somebody who waits for the others already.
            raft.read_index().add_done_callback(partial(self._after_round, served, request_id, since))
        else:
            self._barrier_later(served, request_id, mode, since)

    def _after_round(self, served: Served, request_id: int, since: int, round_: asyncio.Future[int]) -> None:
        if round_.cancelled() or round_.exception() is not None:  # another server leads now
            self._barrier_later(served, request_id, "consistent", since)
        else:
            self._node.counts["barriers"] += 1
            self._reply_barrier(served, request_id, since)

    def _barrier_later(self, served: Served, request_id: int, mode: str, since: int) -> None:
        fail, work = partial(served.fail, request_id), partial(self._node.barrier, mode)
        self._spawn(self._settle(lambda _: self._reply_barrier(served, request_id, since), fail, work))

    def _reply_barrier(self, served: Served, request_id: int, since: int) -> None:
        store = self._node.store
        touched = store.invalidated_since(since) if since else None
        if store.tables.ends:
            # A token stops working when it expires, a moment before the leader's command removes it.
            expiry_ms = last_expiry_ms(store.tables, self._node.wall_ms())
            if touched is not None and expiry_ms > served.peer.reported_expiry_ms:
                served.peer.reported_expiry_ms = expiry_ms
                touched |= {watch_key_hash(PERMISSIONS_KEY)}
        known, contact_ms = self._node.contact()
        packed = None if touched is None else b"".join(h.to_bytes(8, "big") for h in touched)
        served.reply(request_id, (store.index, packed, known, contact_ms))

    def _call_method(
        self, served: Served, request_id: int, kind: str, args: dict[str, Any], caller: Caller | None
    ) -> None:
        work = partial(self._run, self._named("act", kind, args), kind, args, caller, served.peer)
        self._spawn(self._settle(*_answers(served, request_id), work))

    def _stream(self, served: Served, request_id: int, kind: str, args: dict[str, Any], caller: Caller) -> None:
        handler = self._named("stream", kind, args)
        if served.byte_streams >= BYTE_STREAMS_MAX:
            raise TooLarge(f"more than {BYTE_STREAMS_MAX} streams of bytes on one connection")
        stream = served.open_bytes(request_id)

        async def work() -> Any:
            stream.on_cancel = asyncio.current_task().cancel  # type: ignore[union-attr]
            return None if stream.cancelled else await self._run(handler, kind, args, caller, served.peer, stream)

        self._spawn(self._settle(stream.end, stream.fail, work))

    def _named(self, what: str, kind: str, args: dict[str, Any]) -> MethodHandler:
        handler = self._handlers.get(kind)
        if handler is None or handler.streams is not (what == "stream"):
            raise Unknown(f"unknown {what} {str(kind)[:64]!r}")
        if not isinstance(args, dict):
            raise BadRequest(f"{kind}: the arguments are a map")
        return handler

    async def _run(
        self,
        handler: MethodHandler,
        kind: str,
        args: dict[str, Any],
        caller: Caller | None,
        peer: Peer,
        *stream: ServedBytes,
    ) -> Any:
        can, tables = self._node.can(caller), self._node.store.tables
        if can is not EVERYTHING and not handler.may(can, tables, args):
            raise self._node.refused(caller, can, lambda can: handler.may(can, tables, args), repr(args))
        self._node.set_audit_caller(caller)
        return await handler.run(peer, args, caller, *stream)

    async def _settle(
        self, reply: Callable[[Any], None], fail: Callable[[RostraError], None], work: Callable[[], Awaitable[Any]]
    ) -> None:
        """Reply with what becomes of `work`, which is begun only here: at a stop this may never run."""
        try:
            reply(await work())
        except RostraError as e:
            fail(e)
        except (TypeError, ValueError, LookupError) as e:
            # Arguments of the wrong kind or missing ones: the peer's mistake, told to the peer.
            fail(BadRequest(f"malformed arguments: {type(e).__name__}: {e}"))
        except Exception as e:
            fail(self._unforeseen("request", e))

    def _unknown(self, peer: Peer, error: Unknown) -> None:
        self._rejects.warn(
            "a node sent a request that this version does not support",
            key=peer.name,
            node=peer.name,
            its_version=peer.version,
            its_level=peer.level,
            our_level=LEVEL,
            reason=error.message,
        )

    def _unforeseen(self, what: str, error: Exception) -> Internal:
        self._rejects.err("unexpected error in a request", verb=what, error=repr(error))
        return Internal(f"{what}: unforeseen error")


# -- what a peer may say ---------------------------------------------------------------------------------------------


def _answers(served: Served, request_id: int) -> tuple[Callable[[Any], None], Callable[[RostraError], None]]:
    return partial(served.reply, request_id), partial(served.fail, request_id)


_EDGE_KINDS = frozenset(EDGE_VOCABULARY)
#: Commands with nothing inside of their fields: what decodes and came in a small frame needs no other check.
_FLAT_KINDS = frozenset(kind for kind in EDGE_VOCABULARY if EDGE_VOCABULARY.is_flat(kind)) - {SetAutopilot.kind}
#: Beginnings of the reasons for which `FrameConnection` and `Served` end a connection by themselves.
_VIOLATIONS = ("frame of", "malformed", "peer does not read", "silent", "too many")


def _query(served: Served, kind: Any, args: Any) -> Any:
    if len(served.streams) >= STREAMS_MAX:
        raise TooLarge(f"more than {STREAMS_MAX} watches on one connection")
    query = QUERY_VOCABULARY.decode(kind, args)
    check_arguments(args)
    return query
