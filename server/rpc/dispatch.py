"""Dispatches the requests of authenticated peers: writes, reads, watches, read barriers and RPC methods.

Each request begins with a verb, such as "write" or "watch". `endpoint.py` authenticates a connection and picks the
`Dispatcher.handle_*` method that serves the verbs allowed for that kind of peer.
"""

import asyncio
import struct
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from msgspec import Struct

from rostra.acl.authorizer import EVERYTHING, Authorizer
from rostra.runtime.observability.log import RateLimited, get
from rostra.server.node.forwarding import Origin, Spawn
from rostra.server.node.handover import write_after_handover
from rostra.server.node.policies import Compiling, when_compiled
from rostra.server.node.server_node import ServerNode
from rostra.server.node.state_age import StateAge
from rostra.server.node.token_cache import TokenCache
from rostra.server.node.watches import bytes_of, hashes_of
from rostra.server.rpc.arguments import Peer, caller_of_peer, index_in, origin_in
from rostra.server.rpc.fetch import answer_reads, check_reads
from rostra.server.rpc.large_reads import LargeReads
from rostra.server.rpc.method import MethodHandler, by_node_key, checked_by_handler
from rostra.server.rpc.outcomes import AgentWrite, Proposed, settle, unforeseen
from rostra.server.rpc.returning_agents import ReturningAgents
from rostra.server.state.access.acl import PERMISSIONS_KEY, TOKENS_LISTED_KEY, SetPolicy, last_expiry_ms, token_hash
from rostra.server.state.commands import COMMAND_VOCABULARY, EDGE_VOCABULARY, QUERY_VOCABULARY
from rostra.server.state.engine.evaluation import Evaluation
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.transaction import View
from rostra.server.state.engine.watch_keys import watch_key_hash
from rostra.server.state.federation.primary_owned import OWNED_KINDS
from rostra.server.state.key_value.txn import Transact
from rostra.server.state.mesh.older_agents import for_older_agent
from rostra.server.state.required_level import OWN_SERVER_COMMANDS
from rostra.server.state.tables import Tables
from rostra.wire.bounds import NAME_CHARS_MAX, TEXT_CHARS_MAX, check_arguments
from rostra.wire.caller import Caller, read_caller
from rostra.wire.codec import Unknown
from rostra.wire.conventions.lock_timing import LEASE_MODE
from rostra.wire.errors import MESH_DISABLED, BadRequest, Denied, NoLeader, RostraError, TooLarge
from rostra.wire.feature_level import LEVEL
from rostra.wire.methods.acl import ACL_TOKEN
from rostra.wire.methods.members import NODE_JOIN
from rostra.wire.reasons import Reason
from rostra.wire.rpc import (
    CHUNK_BYTES,
    DONE,
    END,
    FULL,
    HIDES,
    Served,
    ServedBytes,
    ServedStream,
    pack_rows,
)
from rostra.wire.transport.frames import RPC_FRAME_BYTES_MAX
from rostra.wire.transport.scheduler import get_scheduler
from rostra.wire.values.shell import shell_words

log = get("rpc")

#: The role of a connection whose server has been removed from the Raft configuration.
REMOVED = "former server"
#: The limit on streams (watches and large reads) per connection. An agent has one for each distinct query on its host.
STREAMS_MAX = 8192
#: The limit on byte streams per connection. An agent opens one only for a person who is waiting.
BYTE_STREAMS_MAX = 16
#: The limit on client ids per connection. An agent needs one, and each takes a slot in every server's deduplication
#: table.
CLIENTS_OF_A_CONNECTION_MAX = 8
#: Results up to this many rows are evaluated in one step; `node/watches.py` evaluates larger ones in slices.
SMALL_ANSWER_ROWS = 32

_PERMISSIONS_HASH = watch_key_hash(PERMISSIONS_KEY)
_LISTED_HASH = watch_key_hash(TOKENS_LISTED_KEY)
_Answer = Callable[[Query[object], ServedStream, Authorizer], None]
#: The queries and RPC methods that a server refuses while `connect.enabled` is false.
_OF_MESH_CA = frozenset(
    ("ca.roots", "ca.config", "ca.status", "ca.configure", "ca.rotate", "ca.request", "ca.import", "connect.sign")
)
ATTEMPTS_MAX = 3


class Dispatcher:
    """Serves requests, with one `handle_*` method for each kind of peer: agents, servers, joining nodes and new
    servers.
    """

    def __init__(
        self,
        node: ServerNode,
        spawn: Spawn,
        handlers: dict[str, MethodHandler],
        bootstrap: Callable[[str, dict[str, object], Peer], object],
        mesh_enabled: bool,
    ) -> None:
        self._node = node
        self._spawn = spawn
        self._handlers = handlers
        self._bootstrap = bootstrap
        self._disabled = frozenset() if mesh_enabled else _OF_MESH_CA
        self._rejects = RateLimited(log, 10.0)
        self._large_reads = LargeReads(node, spawn)
        self._pings = Pings(node)
        self.returning = ReturningAgents(node, spawn)
        #: Serves the verb "dc", a request for another datacenter: see `server/federation/requests/outbound.py`.
        self.forward: Callable[[Served, int, Sequence[Any]], None] | None = None

    def handle_rpc(self, served: Served, request_id: int, verb: str, arguments: Sequence[Any]) -> None:
        if verb == "write":
            self._write(served, request_id, arguments)
        elif self._disabled and verb in ("read", "watch", "act") and str(arguments[0]) in self._disabled:
            raise RostraError(MESH_DISABLED)
        elif verb in ("read", "watch") and self._node.raft is None:
            raise NoLeader("No cluster leader: this server has not read its log yet")
        elif verb == "read":
            kind, args, min_index, caller = arguments
            query = _query(served, kind, args)
            min_index = index_in(min_index)
            caller = read_caller(caller)
            may_see = partial(self._node.check_query, query, caller, served.peer.key_hash)
            can = self._authorize_now(may_see, min_index)
            self._node.counts["reads"] += 1
            self._once_at(
                min_index, partial(self._read_now, caller), query, served.open_stream(request_id), can, may_see
            )
        elif verb == "barrier":
            mode, since = arguments
            served.count_question()
            self._barrier(served, request_id, mode, index_in(since))
        elif verb == "fetch":
            mode, since, reads = arguments
            served.count_question()
            self._fetch(served, request_id, mode, index_in(since), check_reads(reads))
        elif verb == "watch":
            kind, args, caller, *seen = arguments
            query = _query(served, kind, args)
            min_index = index_in(seen[0]) if seen else 0
            caller = read_caller(caller)
            may_see = partial(self._node.check_query, query, caller, served.peer.key_hash)
            can = self._authorize_now(may_see, min_index)
            self._node.counts["watches_opened"] += 1
            offer = self._node.watches.answers.offered(seen[1] if len(seen) > 1 else None, served.peer.key_hash)
            subscribe = partial(self._node.watches.subscribe, caller=caller, offer=offer)
            stream = served.open_stream(request_id)
            if self.returning.must_wait(served.peer.name, query, min_index):
                self._spawn(self._later(min_index, subscribe, query, stream, may_see, served.peer.name))
            else:
                self._once_at(min_index, subscribe, query, stream, can, may_see)
        elif verb == "act":
            kind, args, caller = arguments
            self._call_method(served, request_id, kind, args, read_caller(caller))
        elif verb == "stream":
            kind, args, caller = arguments
            self._stream(served, request_id, kind, args, read_caller(caller))
        elif verb == "ping":
            served.count_question()
            served.reply(request_id, self._pings.response(len(arguments)))
        elif verb == "dc" and self.forward is not None:
            self.forward(served, request_id, arguments)
        else:
            raise Unknown(f"unknown verb {verb[:64]!r}", Reason.UNKNOWN_REQUEST)

    def handle_peer(self, served: Served, request_id: int, verb: str, arguments: Sequence[Any]) -> None:
        """Serve a request from another server."""
        if served.peer.role == REMOVED and tuple(arguments[:1]) != ("ping",):
            if verb in ("propose", "index", "dc"):  # it forwards for clients, which should try another server
                raise NoLeader(f"No cluster leader: {not_a_server(self._node, served.peer)}")
            raise Denied(not_a_server(self._node, served.peer))
        if verb == "propose":
            origin, kind, args, actor, source, *caller = arguments
            proposed = Proposed(served, request_id)
            self._node.append(proposed, origin_in(origin), kind, args, actor, source, caller_of_peer(caller))
        elif verb == "applied":
            served.reply(request_id, self._node.early_barriers.report())
        elif verb == "index":
            (mode,) = arguments
            self._node.lock_timers.note_barrier(served.peer.node_id)
            if (index := self._node.leader_index_now(mode)) is not None:
                served.reply(request_id, index)
            else:
                self._spawn(settle(*_answers(served, request_id), partial(self._node.leader_index, mode)))
        elif verb == "act":
            kind, args, *caller = arguments
            self._call_method(served, request_id, kind, args, caller_of_peer(caller))
        elif verb == "dc" and self.forward is not None:
            self.forward(served, request_id, arguments)
        else:
            raise Unknown(f"unknown verb {verb[:64]!r} between servers", Reason.UNKNOWN_REQUEST)

    def handle_join(self, served: Served, request_id: int, verb: str, arguments: Sequence[object]) -> None:
        if verb != "join":
            raise Denied("a join token can only be used to join")
        self._call_method(served, request_id, NODE_JOIN, {}, None)

    def handle_bootstrap(self, served: Served, request_id: int, verb: str, arguments: Sequence[object]) -> None:
        (args,) = arguments
        if not isinstance(args, dict):
            raise BadRequest("the arguments of a greeting are a map")
        served.reply(request_id, self._bootstrap(verb, args, served.peer))

    def _write(self, served: Served, request_id: int, arguments: Sequence[Any]) -> None:
        origin, kind, args, caller = arguments
        origin = origin_in(origin)
        caller = read_caller(caller)
        clients = served.peer.clients
        self.check_write(served, kind, args)
        if origin[0] not in clients:
            if len(clients) >= CLIENTS_OF_A_CONNECTION_MAX:
                raise Denied(f"more than {CLIENTS_OF_A_CONNECTION_MAX} clients write on one connection")
            clients.add(origin[0])
        self.submit_write(served, request_id, origin, kind, args, caller)

    def check_write(self, served: Served, kind: str, args: dict[str, object]) -> None:
        """Raise unless agents may send the command of the current request, and its fields are within the limits."""
        if kind not in _EDGE_KINDS:
            if kind not in COMMAND_VOCABULARY:
                raise Unknown(f"unknown command {str(kind)[:64]!r}")
            raise Denied(f"{kind} is not a command for agents")
        if kind == Transact.kind:
            for _, fields in COMMAND_VOCABULARY.decode(kind, args).parts:
                check_arguments(fields)
        elif served.request_bytes > NAME_CHARS_MAX or kind not in _FLAT_KINDS:
            # The leader checks the size of a policy, and names that limit.
            check_arguments(args, text_chars_max=RPC_FRAME_BYTES_MAX if kind == SetPolicy.kind else TEXT_CHARS_MAX)
            if kind in OWN_SERVER_COMMANDS and not served.peer.local:
                OWN_SERVER_COMMANDS[kind].check_remote(args, served.peer.name, served.peer.role)

    def submit_write(
        self, served: Served, request_id: int, origin: Origin, kind: str, args: dict[str, object], caller: Caller
    ) -> None:
        """Start a write that `check_write` has passed, and send its outcome to the peer."""
        node = self._node
        peer = served.peer
        source = peer.address if not caller.address else f"{caller.address} via {peer.address or peer.name}"
        if kind in OWNED_KINDS and node.tables.handover.rows:
            held = partial(write_after_handover, node, origin, kind, args, caller, peer.name, source, peer.link)
            self._spawn(settle(*_answers(served, request_id), held))
        elif (divert := node.divert_write) is not None and (work := divert(origin, kind, args, caller, peer.link)):
            self._spawn(settle(*_answers(served, request_id), work))
        else:
            AgentWrite(node, origin, kind, args, peer.name, source, caller).answer(served, request_id)

    def _authorize_now(self, may_see: Callable[[], Authorizer], min_index: int) -> Authorizer | None:
        """Return `may_see()`, or None if the request has to wait for `min_index` or for its policies."""
        if self._node.has_outdated_holders:
            return None
        try:
            return may_see() if self._node.store.index >= min_index else None
        except Compiling:
            return None

    def _once_at(
        self,
        min_index: int,
        answer: _Answer,
        query: Query[object],
        stream: ServedStream,
        can: Authorizer | None,
        may_see: Callable[[], Authorizer],
    ) -> None:
        """Call `answer` once this server has applied `min_index`, which the requester has already seen on some server.

        `can` is the caller's authorizer, or None if this server is still behind and so may not know the token yet. In
        that case `may_see` authorizes the query after the wait.
        """
        if can is None:
            self._spawn(self._later(min_index, answer, query, stream, may_see))
        else:
            answer(query, stream, can)

    async def _later(
        self,
        min_index: int,
        answer: _Answer,
        query: Query[object],
        stream: ServedStream,
        may_see: Callable[[], Authorizer],
        returning_node: str = "",
    ) -> None:
        if stream.cancelled:
            return
        stream.on_cancel = asyncio.current_task().cancel  # type: ignore[union-attr]
        try:
            await self._node.at_least(min_index)
            await self._node.wait_for_current_holders()
            if returning_node:
                await self.returning.wait(returning_node, query, min_index)
            can = await when_compiled(may_see)
            if not stream.cancelled:
                answer(query, stream, can)
        except RostraError as e:
            stream.fail(e)
        except Exception as e:
            stream.fail(unforeseen("read", e))

    def _read_now(self, caller: Caller, query: Query[object], stream: ServedStream, can: Authorizer) -> None:
        try:
            floor = self._node.watches.permissions_index(query, caller)
            chunk = self._node.store.try_read(partial(_small_result, query, can, floor))
            if chunk is None:
                self._large_reads.start(query, stream, can, caller)
            else:
                stream.send(chunk, end=True)
        except RostraError as e:
            stream.fail(e)

    def _is_current(self, mode: str) -> bool:
        """Return True if a read in this consistency mode may use the state as it is now."""
        raft = self._node.raft
        return raft is not None and (
            mode == "stale" or (mode == "default" and raft.is_leader and raft.lease_valid() and raft.applied_all)
        )

    def _fetch(self, served: Served, request_id: int, mode: str, since: int, reads: Sequence[bytes]) -> None:
        def answer() -> object:
            barrier = self._barrier_reply(served, since)
            return barrier, answer_reads(self._node, reads, self._disabled, served.peer.key_hash)

        async def later() -> object:
            await self._node.wait_for_current_holders()
            await self._node.barrier(mode, is_of_query=True)
            await get_scheduler().wait_turn()  # one round of the barrier can release the batches of many agents
            return answer()

        if self._is_current(mode) and not self._node.has_outdated_holders:
            self._node.counts["barriers"] += 1
            served.reply(request_id, answer())
        else:
            self._spawn(settle(*_answers(served, request_id), later))

    def _barrier(self, served: Served, request_id: int, mode: str, since: int) -> None:
        node = self._node
        raft = node.raft
        if self._is_current(mode) or (mode == LEASE_MODE and self._is_current("default")):
            node.counts["barriers"] += 1
            self._reply_barrier(served, request_id, since)
        elif mode == "consistent" and raft is not None and raft.is_leader:
            # Use a callback, because a task would add an event loop iteration to every consistent read.
            round_ = raft.read_index()
            node.early_barriers.waiting[round_] = None
            round_.add_done_callback(partial(self._after_round, served, request_id, since))
        else:
            self._barrier_later(served, request_id, mode, since)

    def _after_round(self, served: Served, request_id: int, since: int, round_: asyncio.Future[int]) -> None:
        del self._node.early_barriers.waiting[round_]
        if round_.cancelled() or round_.exception() is not None:  # another server leads now
            try:
                self._barrier_later(served, request_id, "consistent", since)
            except RostraError as e:  # this server is stopping
                served.fail(request_id, e)
        else:
            self._node.counts["barriers"] += 1
            self._reply_barrier(served, request_id, since)

    def _barrier_later(self, served: Served, request_id: int, mode: str, since: int) -> None:
        fail = partial(served.fail, request_id)
        work = partial(self._node.barrier, mode, is_of_query=True)
        self._spawn(settle(lambda _: self._reply_barrier(served, request_id, since), fail, work))

    def _reply_barrier(self, served: Served, request_id: int, since: int) -> None:
        served.reply(request_id, self._barrier_reply(served, since))

    def _barrier_reply(self, served: Served, since: int) -> tuple[int, bytes | None, bool, int]:
        """Return the state's index, the watch keys that were invalidated after `since`, and the leader status."""
        store = self._node.store
        touched = store.invalidated_since(since) if since else None
        if (tokens := self._node.tokens) is not None:
            if since != store.index:  # otherwise the previous barrier has marked it
                tokens.cache.mark()
            if touched is not None:
                touched = self._with_changed_tokens(touched, tokens.cache, served.peer, since)
        known, contact_ms = self._node.contact()
        packed = None if touched is None else struct.pack(f">{len(touched)}Q", *touched)
        return store.index, packed, known, contact_ms

    def _with_changed_tokens(
        self, touched: frozenset[int], cache: TokenCache, peer: Peer, since: int
    ) -> frozenset[int]:
        """Add the peer's tokens that may have changed to a barrier's hashes: see `access/token_changes.py`."""
        store = self._node.store
        # A token stops working when it expires, a moment before the leader's command removes it.
        expiry_ms = last_expiry_ms(store.tables, self._node.wall_ms()) if store.tables.ends else 0
        has_expired = expiry_ms > peer.reported_expiry_ms
        peer.reported_expiry_ms = expiry_ms  # it decreases if the clock is set back
        if has_expired:
            cache.drop_expired(expiry_ms)
        elif since == store.index:
            return touched
        secrets = cache.dropped_since(since, peer.key_hash)
        if secrets is None:
            return touched | {_PERMISSIONS_HASH}
        if secrets or has_expired or _PERMISSIONS_HASH in touched:
            return touched | {_PERMISSIONS_HASH, _LISTED_HASH, *map(token_hash, secrets)}
        return touched

    def _call_method(
        self, served: Served, request_id: int, kind: str, args: dict[str, object], caller: Caller | None
    ) -> None:
        handler = self._named("act", kind, args)
        work: Callable[[], Awaitable[object]]
        if kind == ACL_TOKEN and self._node.store.cluster_id:
            # This method checks its token itself. Each new token calls it, and would fill the cache of authorizers.
            work = partial(handler.run, served.peer, args, caller)
        else:
            work = MethodCall(self._node, handler, served.peer, args, caller).run
        self._spawn(settle(*_answers(served, request_id), work))

    def _stream(self, served: Served, request_id: int, kind: str, args: dict[str, object], caller: Caller) -> None:
        call = MethodCall(self._node, self._named("stream", kind, args), served.peer, args, caller)
        if served.byte_streams >= BYTE_STREAMS_MAX:
            raise TooLarge(f"more than {BYTE_STREAMS_MAX} streams of bytes on one connection")
        stream = served.open_bytes(request_id)

        async def work() -> object:
            stream.on_cancel = asyncio.current_task().cancel  # type: ignore[union-attr]
            return None if stream.cancelled else await call.run(stream)

        self._spawn(settle(stream.end, stream.fail, work))

    def _named(self, what: str, kind: str, args: dict[str, object]) -> MethodHandler:
        handler = self._handlers.get(kind)
        if handler is None or handler.streams is not (what == "stream"):
            raise Unknown(f"unknown {what} {str(kind)[:64]!r}", Reason.UNKNOWN_REQUEST)
        if not isinstance(args, dict):
            raise BadRequest(f"{kind}: the arguments are a map")
        return handler

    def log_unknown(self, peer: Peer, error: Unknown) -> None:
        self._rejects.warn(
            "a node sent a request that this version does not support",
            key=peer.name,
            node=peer.name,
            its_version=peer.version,
            its_level=peer.level,
            our_level=LEVEL,
            reason=error.message,
        )


def not_a_server(node: ServerNode, peer: Peer) -> str:
    """Return the error message for a peer that claims to be a server of this cluster but is not."""
    row = node.store.tables.members.get(peer.name)
    if row is not None and row.role == "server" and row.key_hash == peer.key_hash and row.status == "left":
        return (
            f"{peer.name} was removed from this cluster: stop it, or admit it again with"
            f" `rostra operator raft add-peer {shell_words(peer.name)}` on one of its servers"
        )
    return f"{peer.name} is not a server of this cluster"


def _small_result(query: Query[object], can: Authorizer, floor: int, tables: Tables) -> bytes | None:
    """Return the only chunk of a query's result, or None if the result must be read in slices."""
    evaluation = Evaluation(query, View(tables), can)
    rows = evaluation.rows_if_few(SMALL_ANSWER_ROWS)
    if rows is None or sum(bytes_of(row) for _, row in rows) > CHUNK_BYTES:
        return None
    flags = FULL | DONE | END | (HIDES if evaluation.hides else 0)
    return pack_rows(flags, max(floor, evaluation.index), hashes_of(evaluation.watch_keys), rows, ())


def _answers(served: Served, request_id: int) -> tuple[Callable[[object], None], Callable[[RostraError], None]]:
    return partial(served.reply, request_id), partial(served.fail, request_id)


_EDGE_KINDS = frozenset(EDGE_VOCABULARY)
#: Commands without nested fields. If one decodes and came in a small frame, it needs no further size check.
_FLAT_KINDS = frozenset(kind for kind in EDGE_VOCABULARY if EDGE_VOCABULARY.is_flat(kind)) - OWN_SERVER_COMMANDS.keys()


def _query(served: Served, kind: str, args: dict[str, object]) -> Query[object]:
    if len(served.streams) >= STREAMS_MAX:
        raise TooLarge(f"more than {STREAMS_MAX} watches on one connection")
    query: Query[object] = QUERY_VOCABULARY.decode(kind, args)
    check_arguments(args)
    return for_older_agent(query, served.peer.level)


class Pings:
    """A server's response to an agent's ping, which says how current the server's state is."""

    def __init__(self, node: ServerNode) -> None:
        self._node = node
        self._age = StateAge(node)

    def response(self, arguments: int) -> tuple[bool | int, ...]:
        """Return whether a leader is known, the age of the state in ms, and one more field for each argument.

        An agent accepts no field that it has not asked for. The third says that a large write has recently made
        progress, and the fourth that one is being applied now.
        """
        node = self._node
        known_leader, age_ms = self._age.measure()
        return (known_leader, age_ms, node.forwarder.is_progressing, node.is_applying_large_write)[: 2 + arguments]


# Runs the handler of an RPC method with the caller's permissions.
#
# A handler can take long, and reads what is written meanwhile. So the caller is authorized again whenever data leaves:
# before the reply of a read method, and before each part of a stream. If a reply was filtered with permissions that
# have changed since, the handler runs again.


class _PermissionsChanged(Exception):
    """The handler has filtered its reply with outdated permissions, and has sent nothing yet."""


class MethodCall(Struct):
    """One request for an RPC method."""

    node: ServerNode
    handler: MethodHandler
    peer: Peer
    args: dict[str, object]
    caller: Caller | None
    _can: Authorizer = EVERYTHING  # at the start of the handler
    _has_sent: bool = False

    async def run(self, stream: ServedBytes | None = None) -> object:
        """Return the handler's reply. Raises RostraError."""
        handler = self.handler
        caller = self.caller
        # A node that is authenticated by its key and sends no token does not act as the anonymous token.
        is_by_node = handler.may is by_node_key and caller is not None and not caller.token
        for _ in range(ATTEMPTS_MAX):
            self._can = await self._authorize()
            if handler.own_server is not None and not self.peer.local:
                handler.own_server.check_remote(self.args, self.peer.name, self.peer.role)
            self.node.set_audit_caller(None if is_by_node else caller)
            try:
                if stream is not None:
                    stream.authorize = self._authorize_part
                    return await handler.run(self.peer, self.args, caller, stream)
                reply = await handler.run(self.peer, self.args, caller)
                if not handler.is_read or self._can is EVERYTHING or await self._authorize() == self._can:
                    return reply
            except _PermissionsChanged:
                continue
        raise NoLeader("the token's permissions keep changing: retry the request")

    async def _authorize(self) -> Authorizer:
        node = self.node
        may = self.handler.may
        can = await when_compiled(partial(node.can, self.caller))
        if can is not EVERYTHING and not may(can, node.tables, self.args):
            raise node.refused(self.caller, can, lambda can: may(can, node.tables, self.args), repr(self.args))
        return can

    async def _authorize_part(self) -> None:
        """Authorize a part of a stream. A handler that filters must have read all its rows before it sends any."""
        can = await self._authorize()
        if can != self._can and self.handler.may is checked_by_handler and not self._has_sent:
            raise _PermissionsChanged
        self._has_sent = True
