"""Bootstrap: servers without data form exactly one cluster despite crashes and lost messages, or join an existing one.

Servers exchange hello messages until `bootstrap_expect` empty servers see each other. The server with the lowest node
id then proposes a cluster (an id and a member list). Each member either stores the proposal on disk or refuses it
permanently. The proposal is *committed* once every member has stored it, and any server that learns this may announce
it. A member discards a stored proposal only when it can never be committed. So a server is never in two clusters:

    empty ──prepare──► stores P ──all members store P──► committed (permanent; read from disk at each start)
      ▲                   │
      └──a member refused P permanently, or is in another cluster──┘

An empty server that sees an existing cluster never bootstraps another. It repeats a join request ("bootstrap.join", see
`roster.py`) until that cluster's Raft configuration includes it, and then stores that configuration as committed.

In a *mixed* bootstrap, servers without `bootstrap_expect` make up the number. Such servers may be meant for an existing
cluster, so every member first looks for one more thoroughly (`BootstrapProtocol.update_mixed`).

`BootstrapProtocol` (bootstrap_protocol.py) makes the decisions and does no I/O; `Bootstrap` owns the file, the RPCs and
the clock. `server/wiring/` calls `run`, and the RPC dispatcher calls `handle`. TLS has already authenticated the peers.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from rostra.runtime.concurrency.backoff import NO_JITTER, Backoff
from rostra.runtime.concurrency.tasks import Tasks, wait_at_most
from rostra.runtime.observability import log as _log
from rostra.runtime.storage.files import write_durably
from rostra.runtime.tls.handshakes import explain
from rostra.server.members.bootstrap_file import (
    EXPECT_MAX,
    FILE_NAME,
    PEERS_MAX,
    Membership,
    ServerInfo,
    Stored,
    dump,
    load,
)
from rostra.server.members.bootstrap_protocol import (
    COMMIT,
    HELLO,
    JOIN,
    JOIN_EVERY_S,
    BootstrapPlan,
    BootstrapProtocol,
    Call,
    Remark,
)
from rostra.server.members.incarnation import recovery_hint
from rostra.server.raft.configuration import LEARNER, REPLICA
from rostra.wire.errors import BadRequest, Conflict, Internal, RostraError

log = _log.get("bootstrap")

#: Unresponsive candidates delay the bootstrap by at most this long.
FIRST_ROUND_S = 1.0
#: The timeout of a call.
CALL_S = 3.0
#: The maximum number of times that a call's timeout is doubled after failures.
LONGER_MAX = 3
#: The periods between the hellos of a server that waits for admission. Each costs a TLS handshake.
WAITING_PERIODS = 10
#: Calls the server at "host:port" and returns (its response, its TLS-verified key hash). May raise any exception.
Ask = Callable[[str, str, dict[str, object]], Awaitable[tuple[dict[str, object], str]]]


class _CallState(Struct):
    """The state of the calls of one kind to one address."""

    due: float = 0.0
    busy: bool = False
    tried: bool = False
    answered: bool = False
    failures: int = 0
    backoff: Backoff | None = None  # while calls fail


class Bootstrap:
    """One server's side of the bootstrap: its file, its RPCs and its timers."""

    def __init__(
        self,
        data_dir: str | Path,
        me: ServerInfo,
        expect: int,
        *,
        has_data: bool = False,
        has_log: bool | None = None,
        suffrage: str = LEARNER,
        version: str = "",
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        """Load the bootstrap file. Raises BadRequest if it is damaged, and Conflict if it contradicts the data
        directory.

        `has_data` tells whether a Raft log or a snapshot exists. `has_log` tells whether a Raft log exists, and
        defaults to `has_data`. If `suffrage` is `REPLICA`, the server never bootstraps a cluster, but asks to join an
        existing cluster as a non-voter.
        """
        if not 0 <= expect <= EXPECT_MAX:
            raise BadRequest(f"bootstrap_expect {expect}: must be between 0 and {EXPECT_MAX}")
        self._path = Path(data_dir) / FILE_NAME
        self._now = now
        stored = load(self._path)
        if stored.committed is not None and not stored.committed.has_key(me.key_hash):
            raise Conflict(
                f"{self._path}: cluster {stored.committed.cluster_id} does not know this node's key;"
                " was the data directory copied, or its tls/node.key replaced?"
            )
        if stored.committed is None and has_data:
            raise Conflict(
                f"{self._path}: missing, although this server has data: it no longer knows its cluster and will not"
                " bootstrap another; restore this file from a backup, or start with an empty data directory"
            )
        if stored.committed is not None and stored.started and not (has_data if has_log is None else has_log):
            # The lost log held this server's votes and acknowledged entries. Starting without it could elect two
            # leaders in one term, or a leader that lacks acknowledged entries.
            raise Conflict(
                f"{self._path}: this server took part in cluster {stored.committed.cluster_id} as {me.name}"
                f" ({me.node_id}), but its log in {self._path.parent / 'raft'} is gone, and without it it must never"
                f" vote again. {recovery_hint(me.node_id, me.name, self._path.parent.parent)}"
            )
        effective_expect = 0 if suffrage == REPLICA else expect
        self._protocol = BootstrapProtocol(
            me, effective_expect, stored, has_data=has_data, suffrage=suffrage, version=version
        )
        self._limited = _log.RateLimited(log, now=now)
        self._call_states: dict[tuple[str, str], _CallState] = {}
        self._own: set[str] = {me.host_port}
        self._wake = asyncio.Event()
        self.status = "committed" if stored.committed else "not started"

    @property
    def committed(self) -> Membership | None:
        """Return the stored initial membership of this server's cluster, or None if it has no cluster yet."""
        return self._protocol.stored.committed

    def note_started(self) -> None:
        """Record that the Raft log exists, so that a later start can detect its loss. Raises OSError."""
        self._store(replace(self._protocol.stored, started=True))

    def hello(self) -> dict[str, object]:
        """Return this server's description of itself for bootstrap messages."""
        return self._protocol.hello()

    def join_request(self) -> dict[str, object]:
        """Return the arguments of a join request. A member also sends this request, to check that it has not been
        removed.
        """
        return self._protocol.join_request()

    def handle(self, kind: str, args: Mapping[str, object], peer_key_hash: str) -> dict[str, object]:
        """Handle a bootstrap request from the server with the TLS-verified `peer_key_hash`. Raises RostraError."""
        before = self._protocol.hello()
        stored, reply = self._protocol.answer(kind, args, peer_key_hash, self._now())
        try:
            self._store(stored)
        except OSError as e:
            raise Internal(f"{self._path}: {e.strerror}") from None
        peer = self._protocol.peers.get(peer_key_hash)
        if peer is not None and kind == HELLO and peer.reached_at == -math.inf:
            self._call_state(peer.info.host_port, HELLO).due = 0.0  # a new peer: send it a hello now
        if before["prepared"] != reply["prepared"]:
            self._schedule_hellos()
        self._wake.set()
        return reply

    async def run(
        self,
        candidates: Callable[[], Sequence[str]],
        call: Ask,
        *,
        is_enrolled: bool = False,
        period_s: float = 0.1,
    ) -> Membership:
        """Wait until this server belongs to a cluster, and return the cluster's membership.

        `candidates` returns the RPC addresses ("host:port") to contact, which may include this server's own address. If
        a cluster already exists, this server asks to join it until the server is admitted or the call is cancelled.
        `is_enrolled` means that a cluster has issued this server a certificate.
        """
        started = self._now()
        async with Tasks("bootstrap") as tasks:
            while (membership := self.committed) is None:
                self._wake.clear()
                addresses = self._addresses(candidates())
                if not addresses and self._protocol.expect < 1 and self._protocol.stored.prepared is None:
                    self._remark(Remark("warn", "no cluster yet: give -bootstrap-expect=N or -retry-join", {}))
                now = self._now()
                silent = [a for a in addresses if not self._call_state(a, HELLO).answered]
                self._protocol.update_mixed(now, listened_s=now - started, unanswered=silent, is_enrolled=is_enrolled)
                late = now - started > FIRST_ROUND_S
                plan = self._settle(late or all(self._call_state(a, HELLO).tried for a in addresses))
                for remark in plan.remarks:
                    self._remark(remark)
                wanted = [*plan.calls, *(Call(a, HELLO, {}) for a in addresses)]
                for c in wanted:
                    state = self._call_state(c.address, c.kind)
                    if not state.busy and state.due <= self._now():
                        state.busy = True
                        state.due = 0.0
                        tasks.start(f"{c.kind} {c.address}", self._ask(c, call, state, period_s))
                if self.committed is None:
                    await wait_at_most(period_s, self._wake.wait())
            if self._protocol.existing is None:
                await self._announce_commit(membership, call, tasks)
        self.status = "committed"
        log.info("cluster", id=membership.cluster_id, members=[m.name for m in membership.members])
        return membership

    def _settle(self, all_tried: bool) -> BootstrapPlan:
        """Return the next bootstrap steps, after writing to disk every state change that they depend on.

        Each state change can lead to another, so planning repeats until the state no longer changes.
        """
        protocol = self._protocol
        if protocol.update_visible(self._now()):
            self._schedule_hellos()
        while True:
            plan = protocol.plan(self._now(), all_tried=all_tried)
            if plan.stored == protocol.stored:
                return plan
            self._store(plan.stored)
            self._schedule_hellos()

    def _store(self, stored: Stored) -> None:
        if stored == self._protocol.stored:
            return
        self._save(stored)
        self._protocol.stored = stored
        if stored.committed is None and stored.prepared is not None:
            log.info("cluster proposed", cluster=stored.prepared.cluster_id, by=stored.prepared.members[0].name)

    def _save(self, stored: Stored) -> None:
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_durably(self._path, dump(stored))

    async def _ask(self, c: Call, call: Ask, state: _CallState, period_s: float) -> None:
        began = self._now()
        delay_s = period_s
        try:
            # The timeout grows, or servers that start together on a busy machine would time out and retry forever.
            async with asyncio.timeout(CALL_S * 2 ** min(state.failures, LONGER_MAX)):
                # Send the current state, not the state when the call was planned.
                if c.kind == HELLO:
                    args = self._protocol.hello()
                elif c.kind == JOIN:
                    args = self._protocol.join_request()
                else:
                    args = c.args
                reply, key_hash = await call(c.address, c.kind, args)
            took_s = self._now() - began
            delay_s = max(period_s, took_s)
            if self._protocol.note(reply, key_hash, self._now(), address=c.address, took_s=took_s):
                self._own.add(c.address)
            elif c.kind == JOIN:
                delay_s = JOIN_EVERY_S
                self._store(self._protocol.handle_join_reply(reply, key_hash))
            elif c.kind == HELLO and self._protocol.existing is not None:
                delay_s = max(period_s * WAITING_PERIODS, took_s)
            state.failures = 0
            state.backoff = None
            state.answered = True
            if reason := reply.get("reason"):
                self._limited.info(
                    "a server rejected the bootstrap proposal", key=c.address, address=c.address, reason=str(reason)
                )
        except Exception as e:  # a network error, another program or another version: retry later
            state.failures += 1
            state.backoff = state.backoff or Backoff(2 * period_s, 2.0, jitter=NO_JITTER)
            delay_s = state.backoff.next_s()
            if c.kind == JOIN:
                self._protocol.leader = ""  # others may know who leads now
            waiting = isinstance(e, (TimeoutError, ConnectionRefusedError))
            level = self._limited.info if waiting else self._limited.warn
            reason = e.message if isinstance(e, RostraError) else explain(e)
            level("server cannot be reached", key=c.address, address=c.address, reason=reason)
        finally:
            state.busy = False
            state.tried = True
            # A hello that became due during the call stays due.
            state.due = 0.0 if state.due < 0 else self._now() + delay_s
            self._wake.set()

    def _schedule_hellos(self) -> None:
        """Schedule an immediate hello to every responsive server, because this server's state has changed."""
        for (address, kind), state in self._call_states.items():
            if kind == HELLO and not state.failures and address not in self._own:
                state.due = -1.0

    async def _announce_commit(self, membership: Membership, call: Ask, tasks: Tasks) -> None:
        """Tell the other members that the proposed cluster is committed, so that they need not wait for the next hello.

        A server that misses the announcement learns of the commit from that hello.
        """
        protocol = self._protocol

        async def tell(member: ServerInfo) -> None:
            try:
                c = protocol._call(member, COMMIT, {"cluster_id": membership.cluster_id})
                await call(c.address, c.kind, c.args)
            except Exception as e:
                log.debug("commit not delivered", server=member.name, reason=str(e))

        known = {k for k, p in protocol.peers.items() if p.cluster_id == membership.cluster_id}
        others = [m for m in membership.members if m.key_hash not in known | {protocol.me.key_hash}]
        if others:
            await asyncio.wait([tasks.start(f"commit {m.name}", tell(m)) for m in others], timeout=0.5)

    def _addresses(self, given: Iterable[str]) -> list[str]:
        """Return the addresses to send hello messages to.

        These are the addresses passed in, those of the known peers, and those of the servers that the peers know.
        """
        peers = list(self._protocol.peers.values())
        heard = [p.address or p.info.host_port for p in peers]
        covered = {p.info.host_port for p in peers if p.address}
        hearsay = [a for p in peers for a in p.servers if a not in covered]
        found = dict.fromkeys([*given, *heard, *hearsay][: 2 * PEERS_MAX])
        return [a for a in found if a not in self._own]

    def _call_state(self, address: str, kind: str) -> _CallState:
        state = self._call_states.get((address, kind))
        if state is None:
            if len(self._call_states) >= 8 * PEERS_MAX:
                self._call_states = {k: v for k, v in self._call_states.items() if v.busy}
            state = self._call_states[address, kind] = _CallState()
        return state

    def _remark(self, remark: Remark) -> None:
        self.status = remark.event
        self._limited.write(remark.level, remark.event, str(remark.fields.get("server", "")), dict(remark.fields))
