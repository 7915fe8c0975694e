"""The agent's RPC connection to one server at a time, with failover to the other servers.

This module keeps the connection, and sends reads and read barriers. `server_requests.py` sends the other requests.
`agent/cluster/interface.py` describes each. `sick_servers.py` decides whether to leave a connected server.
"""

import asyncio
import math
import random
import ssl
import struct
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from msgspec import Struct

from rostra.agent.cluster.connection.dialed import Dialed, ServerAddress
from rostra.agent.cluster.connection.fetch_codec import decode_answer, encode_read
from rostra.agent.cluster.connection.server_requests import (
    NOT_IN_TIME,
    UNKNOWN,
    WRITE_S,
    ServerRequests,
    by_deadline,
)
from rostra.agent.cluster.connection.shared_barrier import SharedBarrier, attach
from rostra.agent.cluster.contact import (
    BETTER_S,
    CURRENT_S,
    DISTRUST_S,
    HOLD_S,
    LEADERLESS_S,
    LOCAL_PING_TIMEOUT_S,
    PING_EVERY_S,
    PING_TIMEOUT_S,
    TRANSFER_GRACE_S,
    Contact,
    Phase,
)
from rostra.agent.cluster.interface import Barrier, Fetched, Key, Mode, Read, ReadAnswer, SickServer
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.concurrency.backoff import NO_JITTER, Backoff
from rostra.runtime.concurrency.single_flight import SingleFlight
from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.runtime.observability import conditions
from rostra.runtime.observability.log import RateLimited, get
from rostra.runtime.observability.metrics import Metrics
from rostra.runtime.tls.handshakes import explain
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import WireRow
from rostra.server.state.required_level import NEEDS, OWN_SERVER_COMMANDS
from rostra.wire.caller import Caller
from rostra.wire.codec import encode_value
from rostra.wire.conventions.clones import OWN_PART, REMEDY, SHOWN_S, problem_in
from rostra.wire.conventions.jitter import KEEPALIVE_NODES_MIN, patience_s, respite_s, spread_s
from rostra.wire.conventions.lock_timing import LEASE_MODE
from rostra.wire.errors import BadRequest, Conflict, Denied, NoLeader, RostraError, Timeout, overloaded
from rostra.wire.outcome import Outcome
from rostra.wire.own_server import OwnServer
from rostra.wire.progress import LARGE_WRITE_GRACE_S, next_chunk
from rostra.wire.reads.barrier_record import HELLO_FIELD
from rostra.wire.reasons import Reason
from rostra.wire.rpc import END, HIDES, Lost, RpcClient, check_hello, hello
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.transport.dialing import retried_from_routed_address
from rostra.wire.transport.frames import ANSWER_FRAME_BYTES_MAX

log = get("servers")


#: Minimum timeout of a barrier, however long its requests waited for the previous one.
ASK_MIN_S = 0.5
DIAL_S = 3.0
#: Grace period after a ping timeout: a busy loop runs its timers before it reads a response that has arrived.
LAST_LOOK_S = 0.005
RECONNECT_MIN_S = 0.05
RECONNECT_MAX_S = 5.0
#: The longest delay between attempts to reach this host's server process. It is short because requests are waiting.
LOCAL_RECONNECT_MAX_S = 0.1
#: How long to wait at most before the join addresses are asked again, while none of them knows a server.
DISCOVER_MAX_S = 1.0
#: The retry interval after a rejection, which lasts until an operator acts or another node is declared dead.
REFUSED_RETRY_S = 5.0
#: How often a lasting rejection is logged.
REFUSED_TELL_S = 60.0
#: The minimum interval between requests for the server's index.
INDEX_EVERY_S = 0.25
#: The limit on servers that the agent remembers having left.
LEFT_MAX = 32


class Sickness(Struct):
    """Why a server is suspect. `left_at` is when the agent moved to a better one, in monotonic seconds."""

    address: ServerAddress
    name: str
    symptom: str
    left_at: float = -math.inf

    @property
    def is_recently_left(self) -> bool:
        return time.monotonic() - self.left_at < DISTRUST_S


class ServerLink(ServerRequests):
    """Implements `Servers` over whichever server can be reached."""

    def __init__(
        self,
        *,
        addresses: Callable[[bool], Awaitable[list[ServerAddress]]],
        context: Callable[[], ssl.SSLContext],
        about: Callable[[], dict[str, object]],
        key_of: Callable[[ssl.SSLObject], str],
        spawn: Callable[..., asyncio.Task[object]],
        jitter: Callable[[float, float], float] = random.uniform,
        contact: Contact | None = None,
        proof: Callable[[], Awaitable[Mapping[str, object]]] | None = None,
    ) -> None:
        """`addresses(has_failed)` returns the servers to try; `has_failed` is true if the last attempt failed.

        `about` and `proof` return the fields of this node's hello.
        """
        super().__init__(jitter)
        self._addresses = addresses
        self._context = context
        self._about = about
        self._proof = proof
        self._key_of = key_of
        self._spawn = spawn
        self._loop = asyncio.get_running_loop()
        self._connection: FrameConnection | None = None
        self._changed = asyncio.Event()
        self._since = 0
        self._barriers = {
            m: SingleFlight(partial(self._barrier, m), self._spawn) for m in ("default", "consistent", "stale")
        }
        self._shared: SharedBarrier | None = None  # of the current connection, if its server is on this host
        self._shared_barriers = 0
        self._invalidation_callbacks: list[Callable[[int, frozenset[int] | None], None]] = []
        self.on_connected: list[Callable[[], None]] = []
        self.on_refused: list[Callable[[Reason], None]] = []
        self.contact = contact or Contact(self._loop.time)
        self.address: ServerAddress | None = None  # of the current server
        self._left_at: LimitedMap[ServerAddress, float] = LimitedMap(LEFT_MAX)  # when each connection ended
        self._next: Dialed | None = None  # see `switch_to`
        #: Set while the connected server seems not to be current.
        self.is_suspect = asyncio.Event()
        #: The latest suspicion. It is kept after the agent has left that server.
        self.sickness: Sickness | None = None
        self._suspect_since = math.inf
        self._waiting_since = math.inf  # the start of the first read barrier that no later reply has overtaken
        #: The senders of requests to other datacenters, which share this connection.
        self.remote: dict[str, ServerRequests] = {}
        self.last_error = ""
        self.reconnects = 0
        self._suspended_for = ""  # see `suspend`
        self._quiet = RateLimited(log, REFUSED_TELL_S)
        self._leaderless = False  # the server that was left last knew no leader, and none has since
        self._has_own_server = False
        self._own_client: RpcClient | None = None  # see `use_for_own_requests`
        #: True if the agent left this host's server because the process exited, and not because it was sick.
        self.has_own_server_exited = False
        #: Set when `uses_fallback` becomes true.
        self.fallback_began = asyncio.Event()

    # -- the port ---------------------------------------------------------------------------------------------

    @property
    def connected(self) -> bool:
        return self._client is not None and self._client.open

    @property
    def uses_fallback(self) -> bool:
        """True if this is a server's agent, and it is connected to another host's server."""
        return self.address is not None and self._is_fallback(self.address)

    def _is_fallback(self, address: ServerAddress) -> bool:
        return not address.path and self._has_own_server

    @property
    def reaches_own_server(self) -> bool:
        if self.uses_fallback:
            return self._own_client is not None and self._own_client.open
        return self.connected

    def transfer_grace_s(self) -> float:
        """Return for how much longer a transfer keeps the agent at a suspect server, which it may have slowed."""
        if not any(requests.has_open_transfer for requests in (self, *self.remote.values())):
            return 0.0
        return max(0.0, self._suspect_since + TRANSFER_GRACE_S - time.monotonic())

    def sick_server(self) -> SickServer | None:
        """Describe the server that is suspect now, or that the agent avoids. A client tells of that for some time."""
        sickness = self.sickness
        if sickness is None:
            return None
        name = sickness.name
        if self.is_suspect.is_set():
            return SickServer(name, f"this agent's server {name} is not current: {sickness.symptom}")
        if self._has_own_server:
            is_avoided = self.uses_fallback and not self.has_own_server_exited
        else:
            is_avoided = sickness.is_recently_left
        if not is_avoided:
            return None
        return SickServer(name, f"this agent has left server {name}, which was not current: {sickness.symptom}")

    def measure(self, metrics: Metrics) -> None:
        metrics.gauge("session.connected", lambda: int(self.connected))
        metrics.total("session.reconnects", lambda: self.reconnects)
        metrics.total("session.shared_barriers", lambda: self._shared_barriers)
        metrics.total("session.writes", lambda: self._sequence)
        metrics.gauge("session.writes_waiting", lambda: len(self._outstanding))

    def on_invalidated(self, callback: Callable[[int, frozenset[int] | None], None]) -> None:
        self._invalidation_callbacks.append(callback)

    def begin_write(self, kind: str, args: Mapping[str, object], caller: Caller, outcome: Outcome) -> bool:
        client = self._client
        if client is None or not client.open or kind in NEEDS or kind in OWN_SERVER_COMMANDS:
            return False
        self._sequence += 1
        if self.trace_write is not None:
            caller, end = self.trace_write(kind, caller)
            outcome = _Traced(outcome, end)
        begun = _Begun(self, self._sequence, kind, args, caller, outcome, time.monotonic() + WRITE_S)
        self._outstanding[self._sequence] = begun
        first = next(iter(self._outstanding))
        client.call_for(begun, "write", (self._client_id, self._sequence, first), kind, args, caller.packed())
        return True

    async def read[R](self, query: Query[R], *, min_index: int = 0, token: str = "") -> ReadAnswer[R]:
        kind, args = encode_value(query)
        deadline = time.monotonic() + HOLD_S
        while True:
            client = await self._connected_for(kind, token, deadline)
            try:
                return await self._told(self._read(client, kind, args, min_index, Caller(token)))
            except Denied:
                self.lag.index_wanted.set()
                raise
            except Timeout, TimeoutError:
                raise self._late_read_error() from None
            except Lost:
                if time.monotonic() >= deadline:
                    raise

    def _late_read_error(self) -> NoLeader:
        """Return the error of a read that timed out: an overload if the server responds to pings and has a leader."""
        if self.contact.phase is not Phase.CURRENT or self.contact.without_leader_s() > LEADERLESS_S:
            return NoLeader()
        return overloaded(f"a read made no progress for {HOLD_S:g} s; retry later")

    async def _read[R](
        self, client: RpcClient, kind: str, args: object, min_index: int, caller: Caller
    ) -> ReadAnswer[R]:
        with closing(client.stream("read", kind, args, min_index, caller.packed())) as stream:
            rows: list[tuple[Key, WireRow[R]]] = []
            while (chunk := await next_chunk(stream, HOLD_S)) is not None:
                rows += chunk.rows
                if chunk.flags & END:
                    self.lag.saw(chunk.index)
                    return ReadAnswer(chunk.index, chunk.watch_keys, rows, bool(chunk.flags & HIDES))
            raise Lost

    async def fetch(self, mode: Mode, reads: Sequence[Read], first_came: float) -> tuple[Barrier, list[Fetched]]:
        level = 0 if self._client is None else self._client.level
        barrier, answers = await self._ask(mode, first_came, [encode_read(read, level) for read in reads])
        return barrier, [decode_answer(answer) for answer in answers]

    def barrier(self, mode: Mode) -> asyncio.Future[Barrier]:
        return self._barriers[mode].join()

    async def lease_barrier(self) -> Barrier:
        await self.connected_by(time.monotonic() + HOLD_S)
        return await self._barrier(LEASE_MODE, time.monotonic())

    def barrier_now(self, mode: Mode, *, only_permissions: bool = False) -> Barrier | None:
        if self._shared is None or self._client is None or self.lag.is_behind:
            return None
        barrier = self._shared.now(mode, self._since, only_permissions=only_permissions)
        if barrier is not None:
            self._shared_barriers += 1
        return barrier

    async def prove(self) -> None:
        """Test on a new connection that the server accepts this node's current certificate. Raises RostraError."""
        address = self.address
        if address is None:
            raise NoLeader
        connection, _ = await self._dial(address)
        connection.close()

    async def dial(self, address: ServerAddress) -> Dialed:
        """Open a second connection, which the caller must close. Raises RostraError."""
        return Dialed(*await self._dial(address), address)

    async def move_to(self, address: ServerAddress) -> bool:
        """Switch the connection to the server at `address`, and return True.

        Do nothing if that server cannot confirm that it is up to date with the leader, or if the switch would interrupt
        a request that cannot be retried. This is for moves of convenience: `sick_servers.py` makes the necessary ones.
        """
        if self.address is None or self.address.key_hash == address.key_hash or not self._may_move():
            return False
        with suppress(RostraError), closing(await self.dial(address)) as dialed:
            return await dialed.serves_reads(within_s=BETTER_S) and self._may_move() and self.switch_to(dialed)
        return False

    def switch_to(self, dialed: Dialed, reason: str = "switching to another server") -> bool:
        """Replace the connection with `dialed`, which has no pending request. Return False if there is none.

        Requests that cannot be retried fail with `reason`.
        """
        if self._connection is None or not self._connection.open or not dialed.client.open:
            return False
        dialed.is_taken = True
        self._next = dialed
        self._connection.abort(reason)
        return True

    def use_for_own_requests(self, client: RpcClient) -> None:
        """Send the requests for this host's server to `client`, while the agent uses another server."""
        self._own_client = client
        self._changed.set()

    def in_order_of_trust(self, addresses: list[ServerAddress]) -> list[ServerAddress]:
        """Move the servers that the agent has recently left to the end, the latest last."""
        forgiven_at = time.monotonic() - DISTRUST_S
        return sorted(addresses, key=lambda address: max(forgiven_at, self._left_at.get(address) or -math.inf))

    def suspend(self, reason: str) -> None:
        """Stay disconnected, so that the node fails, until this is called with an empty `reason`."""
        self._suspended_for = reason
        if reason:
            self.disconnect(reason)

    def disconnect(self, reason: str) -> None:
        """Close the current connection, if there is one. `run` then chooses a server again."""
        if self._connection is not None:
            self._connection.abort(reason)

    def _may_move(self) -> bool:
        return all(requests.can_retry_all for requests in (self, *self.remote.values()))

    # -- the session ------------------------------------------------------------------------------------------

    async def connected_by(self, deadline: float) -> RpcClient:
        while True:
            client = self._client
            if client is not None and client.open:
                return client
            self._changed.clear()  # a connection that is lost tells so only when the frames before that are handled
            left = min(deadline, time.monotonic() + HOLD_S) - time.monotonic()
            if left <= 0 or not await wait_at_most(left, self._changed.wait()):
                raise NoLeader

    async def _connected_to_serve(self, kind: str, args: object, deadline: float) -> RpcClient:
        deadline = min(deadline, time.monotonic() + HOLD_S)
        client = await self.connected_by(deadline)
        while self.uses_fallback and (rule := _own_server_rule(kind, args)) is not None:
            if rule.is_for_restarts:
                if not self.has_own_server_exited:
                    break
            elif self._own_client is not None and self._own_client.open:
                return self._own_client
            self._changed.clear()
            if not await wait_at_most(max(0.0, deadline - time.monotonic()), self._changed.wait()):
                raise NoLeader(
                    "No cluster leader: this request needs this host's server process, which does not respond"
                )
            client = await self.connected_by(deadline)
        return client

    async def run(self) -> None:
        """Stay connected to a server until cancelled."""
        backoff = Backoff(RECONNECT_MIN_S, RECONNECT_MAX_S, factor=1.6, jitter=NO_JITTER)
        told = 0.0
        refusals = RateLimited(log, REFUSED_TELL_S)
        while True:
            if self._suspended_for:
                self.last_error = self._suspended_for
                self.contact.attempt_failed()
                await asyncio.sleep(PING_EVERY_S)
                continue
            tried: list[str] = []
            refused: dict[str, Reason] = {}
            held = False
            addresses = await self._addresses(bool(self.last_error))
            self._has_own_server |= any(address.path for address in addresses)
            for address in self.in_order_of_trust(addresses):
                try:
                    connection, server = await self._dial_in_turn(address, has_alternative=len(addresses) > 1)
                except (Conflict, Denied) as e:
                    if self._is_fallback(address):  # a refusal must not delay the next attempt at the own server
                        tried.append(f"{address}: {e.message}")
                        continue
                    refused[e.message] = e.reason
                    if e.reason is Reason.CLONE:
                        conditions.record(OWN_PART, problem_in(e.message), REMEDY, is_critical=True, for_s=SHOWN_S)
                    continue
                except RostraError as e:
                    # What a server finds wrong with this node, such as its datacenter, is said first.
                    tried.insert(0 if isinstance(e, BadRequest) else len(tried), f"{address}: {e.message}")
                    continue
                conditions.clear(OWN_PART)
                backoff.reset()
                tried = []
                told = 0.0
                self.last_error = ""
                refused = {}
                refusals = RateLimited(log, REFUSED_TELL_S)
                held = True
                await self._hold(connection, server, address)
                while (moved := self._next) is not None:
                    self._next = None
                    await self._hold(moved.connection, moved.hello, moved.address)
                break
            if any(address.path for address in addresses):
                delay = backoff.next_s(LOCAL_RECONNECT_MAX_S)
            else:
                delay = backoff.next_s(RECONNECT_MAX_S if tried or held else DISCOVER_MAX_S)
            if refused or tried:
                self.contact.attempt_failed()
            if refused:
                self.last_error = reason = "; ".join(refused)
                is_by_level = Reason.LEVEL_TOO_LOW in refused.values()
                event = "a feature level is not supported" if is_by_level else "the servers refuse this node"
                refusals.err(f"{event}; retrying", key=reason, reason=reason)
                for refused_by in self.on_refused:
                    for refusal in refused.values():
                        refused_by(refusal)
                delay = REFUSED_RETRY_S
            elif tried:
                self.last_error = "; ".join(tried)
                now = time.monotonic()
                if now - told > 10.0:
                    told = now
                    log.warn("no server can be reached; retrying", tried=self.last_error)
            await asyncio.sleep(self._jitter(delay / 2, delay + self._spread_s(held)))
            if held or refused:
                backoff.reset()

    async def _dial_in_turn(
        self, address: ServerAddress, *, has_alternative: bool
    ) -> tuple[FrameConnection, dict[str, object]]:
        """Dial `address`. Give up early on this host's server if it is silent, unless the others have failed too."""
        if not address.path or not has_alternative or self.last_error:
            return await self._dial(address)
        try:
            async with asyncio.timeout(CURRENT_S):
                return await self._dial(address)
        except TimeoutError:
            self.sickness = Sickness(address, str(self._about().get("name", "")), "it does not respond")
            self._left_at[address] = time.monotonic()
            raise NoLeader("it does not respond") from None

    def _spread_s(self, is_first: bool) -> float:
        """Return the extra random delay allowed before a reconnect, so that agents do not all start TLS handshakes at
        once.

        It is 0 for a server's agent, whose local socket has no handshake.
        """
        if self._has_own_server:
            return 0.0
        return spread_s(self.contact.fleet(), is_first=is_first)

    async def _hold(self, connection: FrameConnection, server: dict[str, object], address: ServerAddress) -> None:
        client = RpcClient(connection, server)
        lost = asyncio.Event()

        def on_lost(reason: str) -> None:
            lost.set()
            if self._client is client:  # before anyone resumes who would look for the next session in a loop
                self._changed.clear()
                self._client = None
                self.contact.leader_lost()
                self.lag.freshness.is_current = False
            client.on_lost(reason)

        connection.on_frame = client.on_frame
        connection.on_lost = on_lost
        if not connection.open:
            return
        self.server_hello = server
        self._client = client
        self._connection = connection
        self.address = address
        self._since = 0
        self._waiting_since = math.inf
        self.reconnects += 1
        self.lag.connected()
        if not self.lag.is_behind:  # otherwise `_ask` does this when the server has caught up
            self._invalidate(0, None)
        following = self._spawn(self._follow_index(client))
        self._changed.set()
        if self.uses_fallback:
            self.fallback_began.set()
        # A leaderless server is dropped after some seconds and may be found again. Do not log that each time.
        (self._quiet if self._leaderless else log).info(
            "connected to a server", server=str(address), name=server.get("name", "")
        )
        for callback in self.on_connected:
            callback()
        record_id = server.get(HELLO_FIELD) if address.path else None
        attaching = self._spawn(self._attach(address.path, record_id)) if isinstance(record_id, str) else None
        try:
            await self._keep_pinging(client, connection, address, lost)
        except RostraError:
            pass
        finally:
            if address.path:
                self.has_own_server_exited = not connection.open and self._next is None
            self.is_suspect.clear()
            self.contact.leader_lost()
            self.lag.freshness.is_current = False
            self._left_at[address] = time.monotonic()
            self.address = None
            self._changed.clear()
            self._client = self._connection = self._shared = None
            following.cancel()
            if attaching is not None:
                attaching.cancel()
            connection.abort("session over")

    async def _keep_pinging(
        self, client: RpcClient, connection: FrameConnection, address: ServerAddress, lost: asyncio.Event
    ) -> None:
        """Ping the server until the connection is lost, or the server is silent or without a leader for too long.

        Raises RostraError if a ping fails.
        """
        led = self._loop.time()
        postponed_s = 0.0
        unanswered_since = math.inf
        while not lost.is_set():
            self._end_overdue()
            if self.contact.on_ping:
                for callback in self.contact.on_ping:
                    callback()
                await asyncio.sleep(0)  # the lease's barrier then shares a packet with the ping
            asked = self._loop.time()
            is_patient = self._is_patient_with(address)
            timeout_s = LOCAL_PING_TIMEOUT_S if is_patient else PING_TIMEOUT_S + patience_s(self.contact.fleet())
            timeout_s = max(timeout_s - postponed_s, timeout_s / 2)  # a keepalive must not delay the failover
            try:
                async with asyncio.timeout(timeout_s):
                    known_leader, contact_ms, *large_write = await self._ping(client, address)
            except TimeoutError:
                await asyncio.sleep(LAST_LOOK_S)
                if connection.has_unhandled_input or connection.heard_at > self._loop.time() - timeout_s / 2:
                    if self.contact.phase is Phase.CURRENT:
                        self.contact.leader_reported(ago_s=self._loop.time() - connection.heard_at)
                    unanswered_since = min(unanswered_since, asked)
                    if self._loop.time() - unanswered_since >= CURRENT_S:
                        self._suspect(address, "it sends data, but does not respond to pings in time")
                    continue  # its answer is on the way, behind others that are coming
                if self._loop.time() - asked > 2 * timeout_s:
                    continue  # it was this process that stood still; the answer may lie unread
                log.warn("the server does not respond; reconnecting", server=str(address))
                return
            unanswered_since = math.inf
            self.lag.heard(time.monotonic() - (self._loop.time() - asked), known_leader, contact_ms)
            if any(large_write):
                self.progress_at = time.monotonic()
            now = self._loop.time()
            if known_leader:
                self.contact.leader_reported()
            else:
                self.contact.leader_lost()
            self._examine(address, known_leader, contact_ms / 1000, is_applying=any(large_write[-1:]))
            if known_leader or address.path:
                led = now
                if self._leaderless:
                    self._leaderless = False
                    log.info("the servers have a leader again", server=str(address))
            elif now - led > LEADERLESS_S:
                self._leaderless = True
                self._quiet.warn("the server has no leader; trying another", key=str(address), server=str(address))
                return
            postponed_s = await self._wait_for_next_ping(client, 0 if address.path else self.contact.fleet(), lost)

    async def _ping(self, client: RpcClient, address: ServerAddress) -> Any:
        """Return the fields of `server/rpc/dispatch.py`."""
        if not self._is_patient_with(address):
            return await client.call("ping", True, True)
        timer = self._loop.call_later(CURRENT_S, self._suspect, address, "it does not respond")
        try:
            return await client.call("ping", True, True)
        finally:
            timer.cancel()

    def _is_patient_with(self, address: ServerAddress) -> bool:
        """Return whether a late ping only makes the server suspect, so that the agent stays until it has a better one.

        That holds for this host's server, and while it is sick for the others: the cause may be this host's network.
        """
        return bool(address.path) or (self._has_own_server and not self.has_own_server_exited)

    def _examine(self, address: ServerAddress, known_leader: bool, age_s: float, *, is_applying: bool) -> None:
        """Decide whether the server is suspect. A large write has a grace period, because all must apply it."""
        waited_s = time.monotonic() - self._waiting_since
        limit_s = LARGE_WRITE_GRACE_S if is_applying else CURRENT_S
        if max(age_s, waited_s) < limit_s or (self.contact.is_cut_off and not address.path):
            self.is_suspect.clear()
        elif not known_leader:
            self._suspect(address, "it has no contact with a leader")
        elif age_s >= CURRENT_S:
            self._suspect(address, "its state is behind the leader's")
        else:
            self._suspect(address, "it does not complete reads")

    def _suspect(self, address: ServerAddress, symptom: str) -> None:
        self.sickness = Sickness(address, str(self.server_hello.get("name", "")), symptom)
        if not self.is_suspect.is_set():
            self._suspect_since = time.monotonic()
        self.is_suspect.set()

    async def _wait_for_next_ping(self, client: RpcClient, fleet: int, lost: asyncio.Event) -> float:
        """Wait until a ping is due, or the connection is lost. Return the seconds by which a keepalive postponed it."""
        interval_s = PING_EVERY_S + respite_s(fleet)
        is_lost = await wait_at_most(interval_s, lost.wait())
        if is_lost or fleet < KEEPALIVE_NODES_MIN or self.contact.phase is not Phase.CURRENT:
            return 0.0
        client.send_keepalive()
        self._end_overdue()
        await wait_at_most(interval_s, lost.wait())
        return interval_s

    async def _follow_index(self, client: RpcClient) -> None:
        """Keep `lag` informed about the server of one connection."""
        lag = self.lag
        while True:
            with conditions.contain("server index"), suppress(RostraError):
                if lag.is_behind:
                    barrier = await self.barrier("stale")
                    if lag.is_behind:
                        if not barrier.known_leader:
                            self._quiet.warn(
                                "the server has older data than this agent: keeping the last results",
                                server=str(self.address),
                                index=barrier.index,
                                seen=lag.highest_index,
                            )
                        await self.barrier("default")
                else:
                    await lag.index_wanted.wait()
                    lag.index_wanted.clear()
                    index, *_ = await client.call("barrier", "stale", 0)
                    lag.saw(index)
            await asyncio.sleep(INDEX_EVERY_S)

    async def _attach(self, path: str, record_id: str) -> None:
        try:
            self._shared = await attach(path, record_id)
        except (OSError, ValueError) as e:
            self._quiet.warn("cannot share memory with the server process; reads will be slower", reason=str(e))

    def _end_overdue(self) -> None:
        """Fail each write that `begin_write` started and that is past its deadline."""
        now = time.monotonic()
        for begun in [b for b in self._outstanding.values() if isinstance(b, _Begun) and b.deadline <= now]:
            if self.left_s(begun.deadline) <= 0:
                begun.set_exception(Timeout(NOT_IN_TIME))

    @retried_from_routed_address
    async def _dial(self, address: ServerAddress) -> tuple[FrameConnection, dict[str, object]]:
        connection = FrameConnection(frame_bytes_max=ANSWER_FRAME_BYTES_MAX)
        connection.is_of_the_cluster()
        first = connection.first_frame()
        try:
            proof = await self._proof() if self._proof and not address.path else {}
            async with asyncio.timeout(HOLD_S + 1 if address.path else DIAL_S + patience_s(self.contact.fleet())):
                if address.path:
                    await self._loop.create_unix_connection(lambda: connection, address.path)
                else:
                    shown = self._key_of(await connection.dial(address.host, address.port, self._context()))
                    if address.key_hash and shown != address.key_hash:
                        # The server that named it may not know yet that it was replaced. It refuses nobody.
                        raise NoLeader("its key differs from the one in the list of servers: was it replaced?")
                connection.send(hello("rpc", **self._about(), **proof))
                return connection, check_hello(await first)
        # the last two: an invalid address
        except (OSError, ssl.SSLError, TimeoutError, ValueError, OverflowError) as e:
            connection.abort("dial failed")
            if address.path and isinstance(e, (ConnectionError, FileNotFoundError)):
                self.has_own_server_exited = True
            raise NoLeader(explain(e)) from None
        except BaseException:
            connection.abort("refused")
            raise

    def _invalidate(self, index: int, hashes: frozenset[int] | None) -> None:
        for callback in self._invalidation_callbacks:
            callback(index, hashes)

    async def _barrier(self, mode: str, first_came: float) -> Barrier:
        """Ask the server for the index that reads must reflect (a read barrier), on behalf of a batch of requests.

        Raises NoLeader on timeout. The timeout counts from `first_came`, the time at which the oldest request of the
        batch arrived.
        """
        return (await self._ask(mode, first_came, None))[0]

    async def _ask(self, mode: str, first_came: float, reads: list[bytes] | None) -> tuple[Barrier, Sequence[object]]:
        """Run a barrier, and report its invalidations. Also return the answers to the encoded `reads`, if any."""
        # A request that waited for the end of the last round has used up that part of its time.
        deadline = max(first_came + HOLD_S, time.monotonic() + ASK_MIN_S)
        while True:
            client = await self.connected_by(deadline)
            since = self._since
            if mode != "stale":
                self._waiting_since = min(self._waiting_since, time.monotonic())
            try:
                if reads is not None:
                    reply, answers = await by_deadline(client.call("fetch", mode, since, reads), deadline, self.left_s)
                else:
                    reply = await by_deadline(client.call("barrier", mode, since), deadline, self.left_s)
                    answers = []
            except Timeout:
                raise self._late_read_error() from None
            except Lost:
                if time.monotonic() >= deadline:
                    raise
                continue
            if client is not self._client:
                continue  # the connection was replaced, so its invalidations do not apply
            index, packed, known, contact_ms = reply
            if mode != "stale":
                self._waiting_since = math.inf
            self.lag.heard(first_came, known, contact_ms)
            self.lag.reported(index, is_confirmed=mode != "stale")
            if self.lag.is_behind:  # keep the cached results and tokens; `_since` stays 0, which later drops them all
                return Barrier(index, known, contact_ms, is_behind=True), [None] * len(answers)
            self._since = max(index, self._since)
            if packed is None or index < since:
                self._invalidate(index, None)
            elif packed:
                self._invalidate(index, frozenset(struct.unpack(f">{len(packed) // 8}Q", packed)))
            return Barrier(index, known, contact_ms), answers


def _own_server_rule(kind: str, args: object) -> OwnServer | None:
    """Return the rule by which a method or command is meant for this host's server. A query has no `args` here."""
    rule: OwnServer | None = getattr(kind, "own_server", OWN_SERVER_COMMANDS.get(kind))
    return rule if rule is not None and args is not None and rule.applies_to(args) else None


class _Traced(Struct):
    """A wrapper around the receiver of a write's result. It ends the write's trace span when a result or error
    arrives.
    """

    outcome: Outcome
    end: Callable[[Exception | None], None]

    def done(self) -> bool:
        return self.outcome.done()

    def set_result(self, result: object) -> None:
        self.outcome.set_result(result)
        self.end(None)

    def set_exception(self, error: Exception) -> None:
        self.outcome.set_exception(error)
        self.end(error)


@dataclass(slots=True, eq=False, repr=False)
class _Begun:
    """A write that `begin_write` started, which has no asyncio task.

    If the connection to the server is lost, a task is created to retry the write with the same sequence number.
    """

    _link: ServerLink
    _sequence: int
    _kind: str
    _args: Mapping[str, object]
    _caller: Caller
    _outcome: Outcome
    deadline: float

    def done(self) -> bool:
        return self._link._outstanding.get(self._sequence) is not self

    def set_result(self, result: object) -> None:
        del self._link._outstanding[self._sequence]
        self._outcome.set_result(result)

    def set_exception(self, error: Exception) -> None:
        link = self._link
        if isinstance(error, Lost):
            link._outstanding[self._sequence] = None
            rest = (self._kind, self._args, self._caller, time.monotonic() + link.left_s(self.deadline), error.was_sent)
            try:
                link._spawn(self._retry(*rest)).add_done_callback(self._ended)
                return
            except RuntimeError:  # this agent stops
                error = Timeout(UNKNOWN)
        del link._outstanding[self._sequence]
        self._outcome.set_exception(error)

    async def _retry(self, *arguments: Any) -> object:
        """Return the write's result or its error. The task's owner would report a raised error as a defect."""
        try:
            return await self._link._write(self._sequence, *arguments)
        except RostraError as e:
            return e.detached()

    def _ended(self, task: asyncio.Task[object]) -> None:
        outcome = Timeout(UNKNOWN) if task.cancelled() else task.exception() or task.result()
        if isinstance(outcome, Exception):
            self._outcome.set_exception(outcome)
        else:
            self._outcome.set_result(outcome)
