"""One server's Raft log and state store, with the operations on them: writes, reads and read barriers.

A read barrier waits until the local state is as fresh as a consistency mode requires. This module also builds the Raft
log entries and times closed locks. `rpc/dispatch.py` brings requests in, `forwarding.py` takes them to the leader,
`raft/` makes entries durable, and `state/` applies them. Everything runs on one event loop, so steps must be short.
"""

import asyncio
import math
import time
import uuid
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, MutableMapping, MutableSequence, Sequence
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, cast

from rostra import __version__
from rostra.acl.authorizer import EVERYTHING, Authorizer
from rostra.acl.refusal import refusal
from rostra.runtime.clocks.trusted_clock import TrustedClock
from rostra.runtime.concurrency.single_flight import SingleFlight
from rostra.runtime.concurrency.slices import next_slice
from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.runtime.observability import conditions
from rostra.runtime.observability.log import get
from rostra.server.node import gateway_hosts
from rostra.server.node.authorizers import TokenAuthorizers, stored_hash
from rostra.server.node.early_barriers import EarlyBarriers
from rostra.server.node.feature_gate import ClusterLevel
from rostra.server.node.first_raise import FirstRaise
from rostra.server.node.forwarding import HOLD_S, LARGE_WRITE, AwaitedWrite, Forwarder, Origin, Spawn
from rostra.server.node.heavy_clients import HeavyClients
from rostra.server.node.home import check_home
from rostra.server.node.lock_timers import LockTimers
from rostra.server.node.lockout import CAN_LOCK_OUT, LockoutGuard
from rostra.server.node.observers import Observers
from rostra.server.node.policies import when_compiled
from rostra.server.node.refused_nodes import RefusedNodes
from rostra.server.node.spans import Spans
from rostra.server.node.term_marker import TermMarker
from rostra.server.node.timers import TIMED, TimedOutcome, timers
from rostra.server.node.watches import Watches
from rostra.server.raft.log import RaftLog
from rostra.server.state.access.acl import NO_ACLS, SetRole, SetToken, identities_in
from rostra.server.state.commands import COMMAND_VOCABULARY
from rostra.server.state.discovery.catalog import Deregister
from rostra.server.state.engine.actor import token_actor
from rostra.server.state.engine.dedup import Result
from rostra.server.state.engine.effects import (
    BecameHome,
    Defect,
    Effects,
    LockClosed,
    LockOpened,
    PermissionsChanged,
    SessionCreated,
    SessionEnded,
    SessionRenewed,
    SnapshotAdopted,
    StateDiffers,
    StateReplaced,
)
from rostra.server.state.engine.entry import FORMAT as ENTRY_FORMAT
from rostra.server.state.engine.entry import UnknownEntry, pack_entry
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.protocols import Command, Query
from rostra.server.state.engine.snapshot import Dump, Loader, dump
from rostra.server.state.engine.transaction import Leader
from rostra.server.state.federation.independence import is_independent
from rostra.server.state.federation.primary import followed
from rostra.server.state.federation.primary_owned import OWNED_KINDS, check_not_for_primary
from rostra.server.state.federation.promotion import check_not_handing_over
from rostra.server.state.isolation import PartlyApplied
from rostra.server.state.key_value.lock import ALL_KEYS, OpenLocks
from rostra.server.state.membership.cluster import RaiseLevel
from rostra.server.state.mesh.config_entry import ChangeEntries
from rostra.server.state.required_level import NEEDS
from rostra.server.state.store import Store, StoreLookups
from rostra.server.state.tables import Tables
from rostra.wire.caller import ANONYMOUS, Caller
from rostra.wire.codec import encode_value
from rostra.wire.conventions.lock_timing import LEASE_MODE, LOCK_DELAY_DEFAULT_MS, closed_ms
from rostra.wire.errors import BadRequest, Conflict, Denied, NoLeader, RostraError, Timeout, overloaded
from rostra.wire.feature_level import LEVEL, Hold
from rostra.wire.outcome import Ignored, Outcome
from rostra.wire.rpc import RpcClient

log = get("server")

#: The shortest interval between the barrier rounds that renew agents' leases.
LEASE_ROUND_S = 0.05
#: How long a replaced state is kept.
FREED_AFTER_S = 60.0
#: How many of its rows are freed per event loop step.
FREED_AT_ONCE = 1000
#: A different history is no proof of a different state, and does not say which server is wrong.
_HISTORY_REMEDY = (
    "An upgrade can cause this harmlessly. If servers return different data for `?stale` reads, see"
    " docs/operate/nodes.md#replace-a-server-whose-state-has-diverged"
)
#: The events that a server counts for its metrics.
COUNTERS = (
    "writes",
    "writes_forwarded",
    "reads",
    "barriers",
    "barrier_rounds",
    "watches_opened",
    "probe_rounds",
    "probe_rounds_answered",
    "nodes_failed",
)


#: The AccessorID and subject of the caller that the current task works for. Log entries name them beside the server.
_acting_for: ContextVar[tuple[str, str]] = ContextVar("acting for", default=("", ""))
#: Takes a write's origin, kind, fields and caller, and the datacenter that it came from ("" for this one). Returns None
#: if this site applies the write, or else a function that carries it out elsewhere and returns its value.
DivertWrite = Callable[[Origin, str, dict[str, object], Caller, str], Callable[[], Awaitable[object]] | None]


class ServerNode:
    """One server's state machine and the Raft log that drives it."""

    def __init__(
        self,
        *,
        node_id: str,
        name: str,
        datacenter: str,
        spawn: Spawn,
        primary_datacenter: str = "",
        awaits_primary: bool = True,
        clock: Callable[[], float] = time.monotonic,
        wall: Callable[[], float] = time.time,
        client_id: str = "",
        authorize: Callable[[Caller], Authorizer] = lambda caller: EVERYTHING,
        tokens: TokenAuthorizers | None = None,
        acl_reset: Callable[[], int] = lambda: 0,
        store: Store | None = None,
        on_outdated: Callable[[], object] = lambda: None,
        hold: Hold | None = None,
    ) -> None:
        """Create the node. Its `raft` is None until the server has started its Raft log.

        `clock` returns monotonic seconds, and `wall` returns Unix time for log entries. `client_id` identifies this
        process when its writes are deduplicated. `tokens` resolves ACL tokens; without it, `authorize` does.
        `acl_reset` returns the index in the ACL bootstrap reset file. `on_outdated` must end the process; it is called
        if this version cannot apply a log entry. `awaits_primary` rules out `is_unconnected`.
        """
        self.tokens = tokens
        self.lockout = LockoutGuard(tokens, self.wall_ms) if tokens is not None else None
        self._authorize = tokens or authorize
        self._spawn = spawn
        self.acl_reset = acl_reset
        self.seal_secret: Callable[[str, str], str] = lambda accessor, secret: ""
        self.node_id = node_id
        self.name = name
        self.datacenter = datacenter
        self._configured_primary = primary_datacenter
        self._awaits_primary = awaits_primary
        self.clock = clock
        self._wall = wall
        self.trusted_clock = TrustedClock(lambda: self._wall(), clock)
        self._store = Store() if store is None else store
        self.store: StoreLookups = self._store
        #: The cluster id for new entries. It comes from the bootstrap file, before the state knows it.
        self.cluster_id = ""
        self.raft: RaftLog | None = None
        #: Set once the Raft log has been replayed and `raft` is available.
        self.replayed = asyncio.Event()
        #: Returns the client to the server with an id, or None while that server is down.
        self.peer: Callable[[str], RpcClient | None] = lambda server_id: None
        self.observers = Observers(spawn)
        #: Must end the process. Called, after logging why, if this version cannot apply an entry of the Raft log.
        self.on_outdated = on_outdated
        self.heavy_clients = HeavyClients()
        self.spans = Spans()
        self.level = ClusterLevel(self, hold)
        self.refused_nodes = RefusedNodes(clock)
        self.lock_timers = LockTimers(clock)
        #: When this process started after a recovery, until the Raft log has closed all locks for that.
        self.recovered_at: float | None = None
        #: Set once the leader has taken the locks from the holders in a recovered state.
        self.holders_replaced = asyncio.Event()
        #: session id -> monotonic time of its creation or last renewal as this server saw it applied
        self.session_seen: dict[str, float] = {}
        self.timers = timers()
        self.counts = dict.fromkeys(COUNTERS, 0)
        self._prepare_reads(spawn, tokens)
        self._prepare_writes(spawn, client_id)

    def _prepare_reads(self, spawn: Spawn, tokens: TokenAuthorizers | None) -> None:
        self.watches = Watches(self._store, spawn, self.check_query)
        #: The access to indexes and to the iteration over large tables, which `tables` lacks.
        self.read = self.watches.reader.read
        self.read_in_slices = self.watches.reader.read_in_slices
        if tokens is not None:
            self.watches.changed_tokens = tokens.cache.dropped_since
            self.watches.permissions_index = tokens.permissions_index
        self.early_barriers = EarlyBarriers(self, self._store, self.node_id, spawn)
        #: The futures that wait for an index, and the lowest of those indexes.
        self._ahead: dict[asyncio.Future[None], int] = {}
        self._ahead_first: float = math.inf
        self._default_round: SingleFlight[None] = SingleFlight(lambda _: self._round("default"), spawn)
        self._consistent_round: SingleFlight[None] = SingleFlight(lambda _: self._round("consistent"), spawn)
        self._lease_round: SingleFlight[None] = SingleFlight(lambda _: self._paced_round(), spawn)
        self._lease_round_at = -math.inf

    def _prepare_writes(self, spawn: Spawn, client_id: str) -> None:
        #: Set while this site is in a federation. A secondary sends some writes to its primary instead of the Raft log.
        self.divert_write: DivertWrite | None = None
        self._term_marker = TermMarker(self._append_own)
        self._first_raise = FirstRaise(self._append_own, lambda: self._store.tables.level)
        #: True while this server, as the first leader, writes the initial state. Writes of clients wait for that.
        self.is_initializing = False
        #: The token with which this leader copies from Consul during a live migration.
        self.copier_secret: str | None = None
        self.forwarder = Forwarder(self, spawn)
        self._client_id = client_id or str(uuid.uuid4())
        self._sequence = 0
        self._outstanding: dict[int, None] = {}

    # -- the log calls ----------------------------------------------------------------------------------------

    def apply(self, entries: Sequence[bytes]) -> list[Result]:
        """Apply the commands of one Raft entry in order. The Raft log calls this, including during its replay at
        startup. If there are fewer results than entries, call it again with the others after the event loop has run.
        """
        was_paused = self._store.isolation is not None
        began_ns = time.monotonic_ns() if self.spans.waiting else 0
        try:
            results, touches, effects = self._store.apply_all(entries)
        except UnknownEntry as e:
            log.err(
                "this version is too old for its Raft log: stopping without changing anything",
                reason=str(e),
                version=__version__,
                knows_level=LEVEL,
                hint="install the version that ran here before, or a newer one",
            )
            self.on_outdated()
            raise
        if began_ns:
            with conditions.contain("traces"):
                self.spans.applied(entries[: len(results)], began_ns)
        self.watches.applied(touches)
        if effects:
            self._note(effects)
        if self._store.index >= self._ahead_first:
            self._reached()
        if self._store.isolation is not None:
            self.early_barriers.command_paused()
            if self.leader_id is not None:
                self.forwarder.progress_at = self.clock()
        elif was_paused:
            discarded, self._store.discarded = self._store.discarded, []
            with suppress(RostraError):  # this server is stopping
                self._spawn(_empty(discarded))
        elif len(results) < len(entries):  # the store has only stopped to deliver effects
            results += self.apply(entries[len(results) :])
        return results

    def capture(self) -> Iterator[bytes | None]:
        """Yield the chunks of a Raft snapshot (`state/engine/snapshot.py`).

        The iterator first yields None for as long as it is copying the state. No Raft entry may be applied during that
        time.
        """
        return self._store.capture()

    async def dump(self, on_start: Callable[[], object] = lambda: None) -> Dump:
        """Return a copy of the user data. The copy may have to wait for a command; `on_start` is called after that."""

        def steps() -> Iterator[Dump | None]:
            on_start()
            yield from dump(self._store)

        found = next(await self._running().copied(steps()))
        assert found is not None
        return found

    def loader(self) -> Loading:
        """Return a loader that reads a snapshot's chunks and then replaces the state."""
        return Loading(self)

    def adopt(self, loaded: Loader) -> None:
        """Replace the state with that of a loaded snapshot. Its closed locks start again in full."""
        before = self._store.tables
        self._store.adopt(loaded)
        self.lock_timers.replace({row.key: row.closed_ms / 1000 for row in loaded.tables.closed_locks.rows.values()})
        self._reset_after_replacement(before)
        self._reached()
        self.observers.publish([SnapshotAdopted()])

    def _reset_after_replacement(self, before: Tables) -> None:
        """Reset timers and watches after the state was replaced.

        Session timers restart, so a session may expire late but never early.
        """
        self.session_seen = dict.fromkeys(self._store.tables.sessions.rows, self.clock())
        self.lock_timers.resume_delays(self._store.tables, self.wall_ms())
        self.watches.permissions_changed()
        self.watches.touch_all()
        if self._store.tables.replaced.rows != before.replaced.rows:  # a restore, not a snapshot of the same history
            self.watches.end_streams()
        with suppress(RostraError):  # this server is stopping
            self._spawn(_free(before))

    def _note(self, effects: Effects) -> None:
        now = self.clock()
        for effect in effects:
            if isinstance(effect, (SessionRenewed, SessionCreated)):
                self.session_seen[effect.session_id] = now
            elif isinstance(effect, SessionEnded):
                self.session_seen.pop(effect.session_id, None)
            elif isinstance(effect, LockClosed):
                self.lock_timers.close(effect.key, effect.closed_ms / 1000, effect.node, effect.deductible_ms / 1000)
            elif isinstance(effect, LockOpened):
                self.lock_timers.open(effect.key)
            elif isinstance(effect, StateReplaced) and effect.previous is self._store.tables:  # the rows are the same
                log.info("the index was raised", index=self._store.index)
                self.watches.touch_all()
                self.watches.end_streams()
            elif isinstance(effect, StateReplaced):
                log.warn("the whole state was replaced", index=self._store.index)
                self._reset_after_replacement(effect.previous)
            elif isinstance(effect, BecameHome):
                self.session_seen = dict.fromkeys(self.session_seen, now)
                self.lock_timers.replace({key: left_ms / 1000 for key, left_ms in effect.lock_delays})
            elif isinstance(effect, PermissionsChanged):
                self.watches.permissions_changed()
            elif isinstance(effect, Defect):
                conditions.report_defect(effect.part, effect.error, index=effect.index)
            elif isinstance(effect, StateDiffers):
                problem = f"it differs from the leader's at index {effect.index}"
                conditions.report("history checksum", problem, _HISTORY_REMEDY, for_s=conditions.EVENT_S)
        if self._store.isolation is None:  # else they are all `TIMER_EFFECTS`
            self.observers.publish(effects)

    def role_changed(self, is_leader: bool, leader_id: str | None, term: int) -> None:
        self.forwarder.leader_changed()
        if not is_leader:
            self._store.expect_nothing()
            self.spans.waiting.clear()
        else:
            # Never expire early: a session's clock starts again when leadership does.
            now = self.clock()
            for session_id in self.session_seen:
                self.session_seen[session_id] = now

    # -- who leads --------------------------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        return self.raft is not None and self.raft.is_leader

    @property
    def leader_id(self) -> str | None:
        return self.raft.leader_id if self.raft is not None else None

    def leads_with_backlog(self) -> bool:
        """Return True if only a large command keeps this leader from having a lease. Call this if it has none.

        Raises NoLeader until that is known, because a request that waited for the lease would wait for the command.
        """
        raft = self._running()
        is_paused = self._store.is_partly_applied
        if raft.is_established and not is_paused:
            return False
        if is_paused and raft.has_majority():
            return True
        raise NoLeader

    def _running(self) -> RaftLog:
        if self.raft is None:
            raise NoLeader("No cluster leader: this server has not joined a cluster yet")
        return self.raft

    # -- who may do what --------------------------------------------------------------------------------------

    def can(self, caller: Caller | None, agent: str | None = None) -> Authorizer:
        """Return the caller's authorizer. A caller of None is a server acting for itself, and may do everything.

        If an agent may cache the outcome, pass its key hash as `agent`: its barriers then report changes of the token.
        Raises Denied or Compiling.
        """
        if caller is None:
            return EVERYTHING
        try:
            can = self._authorize(caller)
        except Denied:
            if self._store.cluster_id:
                raise
            # Do not respond "ACL not found", which would make a client discard a valid token.
            raise NoLeader(
                "No cluster leader: this server cannot resolve tokens yet: it is starting or waiting to be admitted"
            ) from None
        if agent is not None and self.tokens is not None:
            self.tokens.cache.note_agent(caller.token, agent)
        return can

    async def until_compiled(self, caller: Caller | None) -> None:
        """Wait until the policies of the caller's token are compiled. This authorizes nothing."""
        with suppress(RostraError):
            await when_compiled(lambda: self.can(caller))

    def set_audit_caller(self, caller: Caller | None) -> None:
        """Attribute the current task's later writes to `caller` in the audit log. Call this right after
        `can(caller)`.
        """
        _acting_for.set(self.tokens.author(caller) if self.tokens and caller is not None else ("", ""))

    def set_audit_login(self, accessor: str, subject: str) -> None:
        """Attribute the current task's later writes to the token that its login creates."""
        _acting_for.set((accessor, subject))

    def check_query(self, query: Query[object], caller: Caller | None, agent: str | None = None) -> Authorizer:
        """Authorize a query and return the authorizer that filters its rows. See `can`."""
        can = self.can(caller, agent)
        tables = self._store.tables
        if can is not EVERYTHING and not query.allowed(can, tables):
            raise self.refused(caller, can, lambda can: query.allowed(can, tables), repr(query))
        return can

    def refused(
        self, caller: Caller | None, can: Authorizer, allowed: Callable[[Authorizer], bool], asked: str
    ) -> Denied:
        """Return a Denied error whose message names the permission that the caller lacks. `refusal` builds the
        message.
        """
        return Denied(refusal(self.who(caller), can, allowed, asked))

    def who(self, caller: Caller | None) -> str:
        """Name the caller's token for an error message."""
        return self.tokens.who(caller or ANONYMOUS) if self.tokens else "provided token"

    # -- writes -----------------------------------------------------------------------------------------------

    async def write(
        self,
        origin: Origin,
        kind: str,
        args: dict[str, object],
        *,
        actor: str = "",
        source: str = "",
        caller: Caller | None = None,
        hold_s: float = HOLD_S,
    ) -> Any:
        """Apply a command through the leader, and return its value. Raises the errors that `Write` documents.

        `origin` has a client ID and a sequence number, so that a retried command is applied at most once.
        """
        return await AwaitedWrite(self, origin, kind, args, actor, source, caller, hold_s).start()

    async def own_write[Result](
        self, command: Command[Result], *, hold_s: float = HOLD_S, for_node: str = ""
    ) -> Result:
        """Apply a command that this server itself issues, for example to enrol a node, and return its value. ACLs do
        not apply. The audit log names `for_node` as the author, if it is given.
        """
        self._sequence += 1
        sequence = self._sequence
        self._outstanding[sequence] = None
        kind, args = encode_value(command)
        accessor, subject = _acting_for.get()
        actor = token_actor(accessor, for_node or self.name, subject) if accessor else for_node or "server"
        try:
            first = next(iter(self._outstanding))
            result: Result = await self.write(
                (self._client_id, sequence, first), kind, args, actor=actor, source=self.name, hold_s=hold_s
            )
            return result
        finally:
            del self._outstanding[sequence]

    def _append_own(self, outcome: Outcome, command: Command[object]) -> None:
        """Append a command of this leader immediately, and never retry it."""
        self._sequence += 1
        origin = self._client_id, self._sequence, next(iter(self._outstanding), self._sequence)
        self.append(outcome, origin, *encode_value(command), "server", self.name, None)

    async def deregister(self, name: str, node_id: str) -> None:
        """Remove the node `name` from the catalog, unless the catalog lists that name with a different node ID."""
        tables = self._store.tables
        listed = tables.nodes.get(tables.node_name(name))
        if listed is not None and listed.id in ("", node_id):
            await self.own_write(Deregister(node=listed.name), hold_s=2)

    def append(
        self,
        outcome: Outcome,
        origin: Origin,
        kind: str,
        args: dict[str, object],
        actor: str,
        source: str,
        caller: Caller | None,
    ) -> None:
        """Validate and authorize a command on the leader, and append the command to the Raft log.

        The command's result is delivered to `outcome`. Raises NoLeader if this server is not the leader. Any other
        error means that the command was refused.
        """
        raft = self.raft
        store = self._store
        if raft is None or not raft.is_leader or not (store.cluster_id or kind == "cluster.bootstrap"):
            raise NoLeader
        if self.is_initializing and caller is not None:
            raise NoLeader("No cluster leader: the new cluster is still being initialized")
        command = COMMAND_VOCABULARY.decode(kind, args)
        lockout = self.lockout if kind in CAN_LOCK_OUT else None
        try:
            logged = self._check_write(raft, command, origin, args, caller)
            changed = lockout.check(command, caller, store.tables, raft) if lockout else []
        except PartlyApplied:
            raise overloaded(LARGE_WRITE) from None
        if logged is not command:
            args = encode_value(logged)[1]
            command = logged
        if self.tokens is not None and caller is not None:
            accessor, subject = self.tokens.author(caller)
            actor = token_actor(accessor, actor, subject)
        if kind in TIMED:
            outcome = TimedOutcome(outcome, [self.timers[name] for name in TIMED[kind]])
        cluster_id = self.cluster_id
        at_ms = int(self.trusted_clock.now() * 1000)
        entry = pack_entry((ENTRY_FORMAT, cluster_id, origin, at_ms, actor, source, kind, args))
        if caller is not None and caller.trace:
            with conditions.contain("traces"):
                self.spans.proposed(entry, kind, caller.trace)
        raft.propose_for(lockout.track(outcome, changed) if lockout else outcome, entry)
        store.expect(entry, cluster_id, origin, at_ms, actor, kind, command)

    def _check_write(
        self, raft: RaftLog, command: Command[Any], origin: Origin, args: dict[str, object], caller: Caller | None
    ) -> Command[Any]:
        """Return the command to append, with the leader's decisions. Raises RostraError or PartlyApplied."""
        store = self._store
        kind = command.kind
        if not self._first_raise.is_applied:
            self._first_raise.precede(kind)
        can = self.can(caller)
        if can is not EVERYTHING and not command.allowed(can, store.tables):
            raise self.refused(caller, can, lambda can: command.allowed(can, store.tables), repr(args))
        if self.tokens is not None and caller is not None and isinstance(command, SetToken):
            command.check_secrets_stay_private(cast(Leader, self))
        if kind in OWNED_KINDS and (primary := self.followed) and not self.is_unconnected:
            if not store.clients.has_result(*origin[:2]):  # else a retry of what this site applied as the primary
                check_not_for_primary(command, store.tables, primary, self.wall_ms())
        elif kind in OWNED_KINDS and store.tables.primary.rows:
            if not raft.is_established:  # a new leader may not have applied a handover yet
                raise NoLeader
            check_not_handing_over(store.tables)
            self._term_marker.begin(raft.term, store.tables)
        if store.tables.migration.rows and not store.clients.has_result(*origin[:2]):
            if not raft.is_established:  # a new leader may not have applied the latest phase yet
                raise NoLeader
            is_of_copier = caller is not None and caller.token == self.copier_secret
            check_home(store.tables, command, is_of_client=caller is not None, is_of_copier=is_of_copier)
        if kind in NEEDS or kind == RaiseLevel.kind:
            self.level.check(kind, args)
        before_log = getattr(command, "before_log", None)
        if before_log is not None:
            command = before_log(self)
            if type(command) is ChangeEntries:
                self.level.check_entries(command)
                gateway_hosts.check_entries(self.tables, command.writes)
            elif isinstance(command, SetToken | SetRole):
                given = command.token if isinstance(command, SetToken) else command.role
                self.level.check_identities(identities_in(given))
        return command

    def is_lock_delayed(self, key: str) -> bool:
        """Return whether a key's lock is closed. If its time has passed, append the command that opens it.

        Raises NoLeader just after an election, because the new leader may not yet have applied the invalidation of that
        session. A large command may be invalidating it, so call this only in `before_log`.
        """
        if not self._running().is_established:
            raise NoLeader
        if self._store.is_partly_applied:
            raise PartlyApplied
        if self.closed_s(key):
            return True
        closed = self._store.tables.closed_locks.rows
        if closed:
            rows = [closed[one] for one in (key, ALL_KEYS) if one in closed and not self.lock_timers.left_s(one)]
            if rows:
                self._append_own(Ignored(), OpenLocks(tuple((row.key, row.modify_index) for row in rows)))
        return False

    def closed_s(self, key: str) -> float:
        """Return for how long a key's lock stays closed by this server's clock, or 0."""
        row = self.tables.kv.get(key)
        if row is not None and row.session and not self.has_outdated_holders:  # its holder may go on writing it
            return 0.0
        return max(self.lock_timers.left_s(key), self.lock_timers.left_s(ALL_KEYS), self.recovery_left_s())

    @property
    def has_outdated_holders(self) -> bool:
        """True if a recovery may have lost the release of a lock. Its old holder must not see that it holds it."""
        return self.recovered_at is not None and not self.holders_replaced.is_set() and self.recovery_left_s() > 0

    async def wait_for_current_holders(self) -> None:
        """Wait until `has_outdated_holders` is False. Raises NoLeader."""
        if self.has_outdated_holders and not await wait_at_most(HOLD_S, self.holders_replaced.wait()):
            raise NoLeader("No cluster leader: the recovered cluster has not closed its locks yet")

    def recovery_left_s(self) -> float:
        """Return for how long a holder may still run whose acquisition a recovery has lost, or 0."""
        if self.recovered_at is None:
            return 0.0
        timeout_ms = max((row.session_failure_timeout_ms for row in self.tables.members.rows.values()), default=0)
        return max(0.0, self.recovered_at + closed_ms(LOCK_DELAY_DEFAULT_MS, timeout_ms) / 1000 - self.clock())

    def hash_of(self, secret: str) -> str:
        """Return the keyed hash of a token's secret. Raises Conflict if ACLs are disabled."""
        if not self._store.tables.acl.rows:
            raise Conflict(NO_ACLS)
        return stored_hash(self._store.tables, secret)

    @property
    def named_primary(self) -> str:
        """The other datacenter that the state records as the primary, or else that the setting names, or ""."""
        if self._store.tables.primary.rows:
            return followed(self._store.tables)
        return self._configured_primary if self._configured_primary != self.datacenter else ""

    @property
    def followed(self) -> str:
        """The datacenter that this site follows, or "". An independent site ignores `named_primary`."""
        primary = self.named_primary
        return primary if primary and not is_independent(self._store.tables) else ""

    @property
    def is_unconnected(self) -> bool:
        """True if nothing but `primary_datacenter` says that this new cluster is to be a secondary.

        Such a cluster takes its clients' writes, and the first one makes it independent.
        """
        tables = self._store.tables
        return not (self._awaits_primary or tables.primary.rows or self.named_primary in tables.links.rows)

    def wall_ms(self) -> int:
        """Return the best estimate of the time. To delete by age, use `trusted_clock.read().earliest_ms` instead."""
        return int(self.trusted_clock.now() * 1000)

    @property
    def tables(self) -> Lookups:
        return self._store.tables

    # -- reads ------------------------------------------------------------------------------------------------

    async def at_least(self, min_index: int, timeout_s: float = HOLD_S) -> None:
        """Wait until the state's index is at least `min_index`. Raises Timeout."""
        if self._store.index >= min_index:
            return
        self._running()
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._ahead[waiter] = min_index
        self._ahead_first = min(self._ahead_first, min_index)
        try:
            if not await wait_at_most(timeout_s, waiter):
                raise Timeout(f"this server is at index {self._store.index}, {min_index} was asked for")
        finally:
            del self._ahead[waiter]

    def _reached(self) -> None:
        """Wake the waiters whose index the state has reached."""
        index = self._store.index
        ahead = self._ahead
        for waiter, min_index in ahead.items():
            if min_index <= index and not waiter.done():
                waiter.set_result(None)
        self._ahead_first = min((i for i in ahead.values() if i > index), default=math.inf)

    async def barrier(self, mode: str, *, is_of_query: bool = False) -> int:
        """Wait until the state is as fresh as a consistency mode requires, and return its index.

        The barrier of a query may end while a large command is paused: see `early_barriers.py`.
        """
        self.counts["barriers"] += 1
        raft = self._running()
        if mode == "stale":
            return self._store.index
        if mode == "default":
            if raft.is_leader and raft.lease_valid() and raft.applied_all:
                return self._store.index
            waiter = self._default_round.join()
        elif mode == "consistent":
            waiter = self._consistent_round.join()
        elif mode == LEASE_MODE:
            waiter = self._lease_round.join()
        else:
            raise BadRequest(f"unknown consistency mode {mode!r}")
        if is_of_query:
            self.early_barriers.waiting[waiter] = None
        try:
            await waiter
        finally:
            self.early_barriers.waiting.pop(waiter, None)
        return self._store.index

    async def _round(self, mode: str) -> None:
        self.counts["barrier_rounds"] += 1
        await self.forwarder.catch_up(self._running(), mode)
        self.early_barriers.has_caught_up = True

    async def _paced_round(self) -> None:
        """Run a default round after a pause, so that the leader's load does not grow with the number of leases."""
        await asyncio.sleep(self._lease_round_at + LEASE_ROUND_S - self.clock())
        self._lease_round_at = self.clock()
        await self._round("default")

    async def leader_index(self, mode: str) -> int:
        """Return the Raft index that a read in this consistency mode must see. Raises NoLeader on a follower."""
        index = self.leader_index_now(mode)
        return await self._running().read_index() if index is None else index

    def leader_index_now(self, mode: str) -> int | None:
        """Return the same index as `leader_index`, or None if that takes a round of heartbeats."""
        raft = self._running()
        if not raft.is_leader:
            raise NoLeader
        raft.announce_commit()
        if mode == "default" and raft.lease_valid():
            self.early_barriers.has_caught_up = True
            return raft.commit_index  # not the applied index: a follower may already have served a later one
        return None

    # -- about itself -----------------------------------------------------------------------------------------

    @property
    def is_applying_large_write(self) -> bool:
        return self._store.is_partly_applied

    def contact(self) -> tuple[bool, int]:
        """Return whether a leader is known, and the milliseconds since this server had the leader's state.

        After a restart, that time is not known. It then counts from the last command, or else from the bootstrap.
        """
        raft = self.raft
        if raft is None:
            return False, 0
        if raft.is_leader:
            return True, 0
        if (age_s := raft.caught_up_age_s()) is None:
            age_s = raft.last_heard_age_s()
            if (cluster := self.tables.cluster.get("")) is not None:
                age_s = max(age_s, abs(self.wall_ms() - (self._store.applied_at_ms or cluster.created_at_ms)) / 1000)
        return raft.leader_id is not None, int(age_s * 1000)


async def _free(tables: Tables) -> None:
    """Free the tables of a replaced state gradually, after a delay that lets running queries finish.

    The tables form reference cycles, and the server process rarely runs the garbage collector, so they must be emptied
    explicitly. Freeing a million rows at once would block the event loop for 0.1 s.
    """
    await asyncio.sleep(FREED_AFTER_S)
    of_history = [part for kept in tables.versions.values() for part in (kept.by_age, kept.of_name, kept.names)]
    await _empty((*(table.rows for table in tables.all), *of_history, *vars(tables).values()))


async def _empty(parts: Sequence[object]) -> None:
    for part in parts:
        while isinstance(part, MutableMapping | MutableSequence) and part:
            if isinstance(part, MutableMapping):
                for _ in range(min(len(part), FREED_AT_ONCE)):
                    part.popitem()
            elif isinstance(part, deque):  # it has a small maximum length, and no slices
                part.clear()
            else:
                del part[-FREED_AT_ONCE:]
            await next_slice()


class Loading:
    """A snapshot that is being loaded into a server's state."""

    def __init__(self, node: ServerNode) -> None:
        self._node = node
        self._loader = Loader(Tables())

    def feed(self, chunk: bytes) -> None:
        """Load one chunk. Raises ValueError."""
        self._loader.feed(chunk)

    def finish(self) -> Callable[[], None]:
        """Return a function that quickly replaces the server's state with the loaded one. Raises ValueError if chunks
        are missing.
        """
        self._loader.finish()
        return lambda: self._node.adopt(self._loader)
