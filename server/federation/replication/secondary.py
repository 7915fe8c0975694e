"""The leader's duty at a secondary: it keeps one stream to the primary open, and proposes each batch to the Raft log.

It also records the site's primary from the setting `primary_datacenter`, once there is a link. A site without that
setting and without a primary only waits here.
"""

import asyncio
import math
import uuid
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from rostra.runtime.concurrency.backoff import NO_JITTER, Backoff
from rostra.runtime.concurrency.tasks import on_failure, wait_at_most
from rostra.runtime.observability import conditions
from rostra.runtime.observability.log import RateLimited, get
from rostra.runtime.observability.tracebacks import describe
from rostra.server.federation.replication.consent import check_consent, still_independent
from rostra.server.federation.replication.other_copy import OtherCopy, OwnCopy
from rostra.server.federation.replication.plan import Plan, plan
from rostra.server.federation.replication.protocol import (
    HEARTBEAT_S,
    REPORT,
    VERB,
    Ahead,
    Changes,
    Stopped,
    chunks,
)
from rostra.server.federation.replication.receiver import Batch, Receiver
from rostra.server.federation.requests.router import Router
from rostra.server.node.forwarding import Spawn
from rostra.server.node.server_node import ServerNode
from rostra.server.settings import ServerSettings
from rostra.server.state.access.acl import ANONYMOUS
from rostra.server.state.federation.independence import ForgetPrimary
from rostra.server.state.federation.lineage import Span, as_writer, stored_lineage
from rostra.server.state.federation.link import ACCEPTED
from rostra.server.state.federation.primary import PrimaryRow, SetPrimary, followed, has_reached_primary
from rostra.server.state.federation.replication import (
    ApplyReplicated,
    ClaimStream,
    ConfirmCopy,
    StageReplicated,
    is_claimed,
)
from rostra.wire.errors import BadRequest, Conflict, Denied, NoLeader, RostraError
from rostra.wire.methods.replication import ReplicationStatus
from rostra.wire.rpc import ByteStream, Lost
from rostra.wire.values.text import printable

log = get("replication")

#: How often a server of a secondary checks whether it has become the leader.
LEADER_CHECK_S = 0.1
#: The pause before the next stream doubles from this value.
RETRY_S = 0.1
#: The longest pause after an error.
RETRY_MAX_S = 2.0
#: The longest pause while replication is stopped.
STOPPED_RETRY_MAX_S = 30.0
#: The lag is 0 while the primary has confirmed the local copy within this time.
CURRENT_S = 2.5 * HEARTBEAT_S
#: The minimum time between two batches, which limits the Raft entries that a primary can cause.
BATCH_EVERY_S = 0.001


class _OpenStream(NamedTuple):
    stream: ByteStream
    is_valid: Callable[[], bool]  # False after a restore, or a change of the leader or the primary


class Secondary:
    """Replicates from the primary while this server leads a secondary."""

    def __init__(self, node: ServerNode, settings: ServerSettings, router: Router, spawn: Spawn) -> None:
        self._node = node
        self._settings = settings
        self._router = router
        self._spawn = spawn
        self._changed = asyncio.Event()
        self._stream_id = ""  # "" if the next stream needs a new claim
        self._open: _OpenStream | None = None
        self._is_running = self._is_ahead = False
        #: Why this site has not switched to the successor of its lost primary. `Succession` sets it.
        self.refused_successor: Stopped | None = None
        self._problem = self._error = self._public_error = ""
        self._error_ms = self._index = 0
        self._since = node.clock()  # when this process began to follow
        self._confirmed_at = -math.inf  # when the newest stored batch arrived
        self._backoff = Backoff(RETRY_S, RETRY_MAX_S, jitter=NO_JITTER)
        self._request = self._satisfied = 0  # see `catch_up`
        self._progress = asyncio.Event()
        self._report_due = asyncio.Event()
        self._unrecorded: ConfirmCopy | None = None
        self._warned_of = ""
        self._errors = RateLimited(log, 60.0)

    def status(self, *, has_details: bool = True) -> ReplicationStatus:
        """Return the state of replication, which only the leader knows. The details can name policies and tokens."""
        error = self._error if has_details else self._public_error
        is_stopped = bool(self._problem and self._node.followed)
        if (reason := self._standing_problem()) is not None:
            error = str(reason) if has_details else reason.public
            is_stopped = True
        node = self._node
        row = self._node.tables.replication.get("")
        primary = node.tables.primary.get("")
        now_ms = node.wall_ms()
        age_s = node.clock() - self._confirmed_at
        if row is not None and row.at_ms:
            age_s = min(age_s, max(0, now_ms - row.at_ms) / 1000)
        has_succeeded = math.isfinite(age_s)
        lag_s = age_s if has_succeeded else node.clock() - self._since
        if self._is_running:
            index = self._index
        elif row is not None:
            index = row.primary_index
        else:
            index = 0
        return {
            "primary": primary.datacenter if primary is not None else self._settings.primary_datacenter,
            "is_follower": bool(node.named_primary),
            "is_running": self._is_running,
            "index": index,
            "success_ms": now_ms - int(age_s * 1000) if has_succeeded else 0,
            "error_ms": self._error_ms,
            "error": error,
            "lag_s": 0.0 if not node.followed or (self._is_running and lag_s < CURRENT_S) else lag_s,
            "problem": error if is_stopped else "",
            "is_ahead": is_stopped and self._is_ahead,
            "is_independent": bool(node.named_primary and not node.followed),
        }

    def _standing_problem(self) -> Stopped | None:
        """Return the reason for not replicating that does not come from an attempt, if there is one."""
        node = self._node
        if node.named_primary and not node.followed:
            return still_independent(node.named_primary)
        return self.refused_successor if node.followed and not self._is_running else None

    @property
    def is_replicating(self) -> bool:
        """True if the open stream has stored a batch into the current state. A restore makes it False at once."""
        return self._is_running and self._open is not None and self._open.is_valid()

    async def catch_up(self, wait_s: float) -> bool:
        """Wait until this site has every write that the primary had acknowledged. Return False after `wait_s`."""
        self._request = request = self._request + 1
        self._report_due.set()
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                while self._satisfied < request and not self._problem:
                    await self._progress.wait()
        return self._satisfied >= request

    def state_changed(self) -> None:
        """React to a change of the links or the primary, or to a restore."""
        self._changed.set()
        if self._open is not None and not self._open.is_valid():
            self._open.stream.close()

    async def run(self) -> None:
        node = self._node
        while True:
            self._changed.clear()
            self._warn_of_setting()
            pause_s: float | None = None
            if node.named_primary or self._is_unrecorded_primary():
                pause_s = await self._attempt() if node.is_leader else LEADER_CHECK_S
            else:
                self._problem = ""
            await wait_at_most(pause_s, self._changed.wait())
            if pause_s is None:
                self._since = node.clock()

    def _is_unrecorded_primary(self) -> bool:
        tables = self._node.tables
        is_named = self._settings.primary_datacenter == self._node.datacenter and not tables.primary.rows
        return is_named and any(link.is_datacenter for link in tables.links.rows.values())

    def _warn_of_setting(self) -> None:
        row = self._node.tables.primary.get("")
        setting = self._settings.primary_datacenter
        if row is not None and setting not in ("", row.datacenter) and row.datacenter != self._warned_of:
            self._warned_of = row.datacenter
            log.warn(
                "primary_datacenter differs from the recorded primary, and is ignored",
                setting=setting,
                primary=row.datacenter,
                hint="correct the setting, or use `rostra link follow` or `rostra link promote`",
            )

    async def _attempt(self) -> float:
        """Replicate until the stream ends, and return the pause before the next attempt."""
        try:
            await self._settle_primary()
            if primary := followed(self._node.tables):
                await self._follow(primary)
        except Stopped as e:
            self._note_error(str(e), is_problem=True, public=e.public)
            self._is_ahead = isinstance(e, Ahead)
        except RostraError as e:
            self._note_error(printable(e.message), is_problem=False)
        except Exception as e:  # the replication status must show it
            conditions.report_defect("replication", e)
            self._note_error(f"unexpected error: {describe(e)}", is_problem=True)
        finally:
            self._is_running = False
        await self._record_confirmation()
        return self._backoff.next_s(STOPPED_RETRY_MAX_S if self._problem else RETRY_MAX_S)

    def _note_error(self, text: str, *, is_problem: bool, public: str = "") -> None:
        self._public_error = public or text
        self._is_ahead = False
        if is_problem and text != self._problem:
            event = "replication has stopped" if self._node.followed else "primary_datacenter is not followed"
            self._errors.warn(event, key=text, primary=self._node.named_primary, problem=text)
        elif self._is_running:
            self._errors.info("replication was interrupted; retrying", primary=self._node.followed, reason=text)
        self._error = text
        self._error_ms = self._node.wall_ms()
        self._problem = text if is_problem else ""
        self._wake_waiters()

    async def _settle_primary(self) -> None:
        """Apply `primary_datacenter` at a site that has never replicated. Raises Stopped if it is independent."""
        node = self._node
        await node.barrier("default")
        if has_reached_primary(node.tables):
            await node.level.raise_it()  # data from before lineages gets its own with the raise
            return
        is_wanted = node.followed and self._settings.primary_datacenter not in ("", node.datacenter)
        if followed(node.tables) and not is_wanted:
            await node.own_write(ForgetPrimary(), hold_s=2)
        if node.named_primary and not node.followed:
            raise still_independent(node.named_primary)
        if not node.tables.primary.rows and (node.followed or self._is_unrecorded_primary()):
            await self._record_primary()

    async def _record_primary(self) -> None:
        node = self._node
        name = self._settings.primary_datacenter
        if name != node.datacenter:
            self._check_linked(name)
        row = PrimaryRow(name, node.store.cluster_id, 1) if name == node.datacenter else PrimaryRow(name)
        await node.own_write(SetPrimary(*row, if_unset=True), hold_s=2)

    def _check_linked(self, primary: str) -> None:
        link = self._node.tables.links.get(primary)
        if link is None or link.is_peer or link.state not in ACCEPTED:
            raise Stopped(f"there is no accepted link to the primary datacenter {primary}: see `rostra link list`")

    async def _follow(self, primary: str) -> None:
        node = self._node
        self._check_linked(primary)
        client = await self._router.route(primary)
        await node.barrier("default")
        if followed(node.tables) != primary:  # it has changed meanwhile, and the claim may be for the other one
            return
        if not self._stream_id or not is_claimed(node.tables, self._stream_id):
            self._stream_id = str(uuid.uuid4())
            await node.own_write(ClaimStream(self._stream_id, primary), hold_s=2)
        tables = node.tables
        own = await OwnCopy.of(node)
        stream = client.byte_stream("dc", primary, VERB, own.buckets.digests(), False)
        receiver = Receiver(primary, stream, lambda: node.tables)
        stream_id = self._stream_id

        def is_valid() -> bool:
            return node.is_leader and node.tables is tables and is_claimed(tables, stream_id)

        reporting = on_failure(self._spawn(self._report(stream)), stream.close)
        self._open = _OpenStream(stream, is_valid)
        try:
            batch, is_continued = await self._first_batch(receiver, own)
            del own
            while is_valid():
                await self._store(receiver.primary, batch, is_continued=is_continued)
                await asyncio.sleep(BATCH_EVERY_S)
                batch = await receiver.next_batch()
                is_continued = True
        except Lost:
            raise NoLeader(f"the connection to {primary} was lost") from None
        except RostraError:
            if is_valid():
                raise
        finally:
            self._open = None
            reporting.cancel()
            stream.close()
            if self._is_running and is_valid():
                self._unrecorded = ConfirmCopy(as_writer(receiver.primary), self._index, self.status()["success_ms"])

    async def _record_confirmation(self) -> None:
        """Record how current the data was when the last stream ended, so that its age survives a restart."""
        command, self._unrecorded = self._unrecorded, None
        if command is not None:
            with suppress(RostraError):  # the age is then overstated
                await self._node.own_write(command, hold_s=0)

    async def _first_batch(self, receiver: Receiver, own: OwnCopy) -> tuple[Batch, bool]:
        """Return the differences from the primary, and whether they simply continue the stored lineage.

        Raises Stopped if this site may not adopt them.
        """
        try:
            other = await OtherCopy.read(receiver, own, self._node.wall_ms())
        except (BadRequest, Conflict, Denied) as e:
            raise Stopped(f"{receiver.site} refuses replication: {printable(e.message)}") from None
        await check_consent(self._node, other)
        is_later = other.continues_own_span and own.lineage.spans[-1][2] <= other.batch.primary_index
        is_forked = own.lineage.is_forked or other.batch.lineage.lacks_last_change_of(own.lineage)
        return other.batch, is_later and not is_forked and not other.has_lost_log

    async def _store(self, primary: PrimaryRow, batch: Batch, *, is_continued: bool) -> None:
        node = self._node
        arrived_at = self._node.clock()
        self._check_acls(primary.datacenter, batch.changes)
        steps = await node.read_in_slices(partial(plan, changes=batch.changes))
        row = node.tables.replication.rows[""]
        lineage = stored_lineage(node.tables)
        is_recorded = is_continued and row.primary == primary and row.primary_index and lineage.accepted is None
        # Changes that cancel out while this site is away, as when a token is created and deleted, still move it on.
        has_moved = not self._is_running and lineage.position not in (None, batch.lineage.position)
        has_new_terms = lineage.terms != batch.lineage.terms
        if not steps.is_empty or not is_recorded or has_moved or has_new_terms:
            stream_id, self._stream_id = self._stream_id, ""  # after an error, a command may still be in flight
            await self._propose(stream_id, primary, steps, batch, lineage.spans if is_continued else ())
            self._stream_id = stream_id
        if not self._is_running:
            log.info("replicating from the primary datacenter", primary=primary.datacenter, rows=sum(map(len, steps)))
        self._is_running = True
        self._problem = ""
        self._backoff.reset()
        self._index = batch.primary_index
        self._confirmed_at = arrived_at
        self._satisfied = max(self._satisfied, min(batch.request, self._request))
        self._report_due.set()
        self._wake_waiters()

    def _check_acls(self, primary: str, changes: Changes) -> None:
        if self._settings.acl_enabled and changes.get(("tokens", ANONYMOUS), True) is None:
            raise Stopped(f"ACLs are enabled here, but not in the primary datacenter {primary}: enable them there")

    async def _propose(
        self, stream_id: str, primary: PrimaryRow, steps: Plan, batch: Batch, spans_meanwhile: tuple[Span, ...]
    ) -> None:
        """Write a batch. `spans_meanwhile` are those that the data supersedes while the batch is incomplete."""

        async def apply(changes: bytes, *, staged: int = 0, index: int = 0) -> None:
            command = ApplyReplicated(stream_id, primary.federation_id, primary.epoch, changes, staged, index)
            position, spans, _, terms = batch.lineage
            if position is not None:
                command = replace(command, changed=position[1], spans=spans if index else spans_meanwhile)
            command = replace(command, terms=terms)
            await self._node.own_write(command)

        index = batch.primary_index
        for chunk in chunks(steps.first):
            await apply(chunk)
        held = b""
        staged = 0
        for chunk in chunks(steps.together):
            if held:
                await self._node.own_write(StageReplicated(stream_id, staged, held))
                staged += 1
            held = chunk
        await apply(held, staged=staged, index=0 if steps.last else index)
        for chunk in chunks(steps.last):
            await apply(chunk)
        if steps.last:
            await apply(b"", index=index)

    async def _report(self, stream: ByteStream) -> None:
        """Tell the primary the newest request of `catch_up` and the stored index, whenever one of them changes."""
        while await stream.send(REPORT.pack(self._request, self._index if self._is_running else 0)):
            await self._report_due.wait()
            self._report_due.clear()

    def _wake_waiters(self) -> None:
        self._progress.set()
        self._progress.clear()
