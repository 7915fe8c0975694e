"""Sends reads and writes to the cluster that is the home, and holds writes while the home changes.

The safety rule has two parts. A write is sent only after a read barrier has confirmed the home. And the agent
acknowledges a phase that holds writes only once none is in flight. So a write either sees that phase and waits, or
delays the acknowledgement. An agent that is cut off from the servers writes nowhere.

A read or a session renewal is confirmed after its response instead, and is repeated if the home has changed.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

from rostra.agent.context import Agent
from rostra.agent.http.routing import Request, Response
from rostra.mesh.fields import Json
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.concurrency.tasks import Tasks, shield, wait_at_most
from rostra.server.state.engine.rows import read_row
from rostra.server.state.transfer.migration import CUTTING_OVER, FINAL, FOLLOWING, CurrentPhase, PhaseRow
from rostra.wire.errors import Conflict, NoLeader, RostraError, Timeout
from rostra.wire.methods.migration import MIGRATION_REPORT, HostReport

#: The servers end a hold much sooner, unless they lose their leader.
HOLD_S = 20.0
WRITE_S = 30.0
#: Consul's agent retries a write for 7 s. So one whose response was lost may still be applied for about that long.
UNKNOWN_WRITE_S = 8.0
REPORT_EVERY_S = 1.0
#: For this long after an aborted cut-over, a delayed request of the leader may still fence a policy in Consul.
LATE_FENCE_S = 15.0
#: A write that is denied in that time is repeated for this long, because the leader's next pass lifts the fence.
REPEAT_DENIED_S = 6.0
REPEAT_EVERY_S = 0.25
#: The limit on each list in a report.
LINES_MAX = 20
INDEXES_MAX = 16_384
#: A client that keeps sending a foreign index gets a response this often.
POLL_S = 1.0

Send = Callable[[Request], Awaitable[Response]]


def without(request: Request, *names: str) -> Request:
    """Return a copy of the request that lacks these parameters."""
    path, _, query = request.target.partition("?")
    kept = "&".join(part for part in query.split("&") if part.partition("=")[0] not in names)
    return Request(
        request.method,
        f"{path}?{kept}" if kept else path,
        request.headers,
        request.body,
        request.params,
        remote=request.remote,
        default_token=request.default_token,
        connection=request.connection,
    )


class Indexes:
    """The indexes that one cluster has given since it became the home.

    An index from one cluster means nothing to the other: if it is too high, the query sleeps through changes. So a
    query blocks only with an index that the current home is known to have given for it. Otherwise it returns the
    current result and index, which Consul's protocol allows at any time.
    """

    def __init__(self) -> None:
        self._is_own = LimitedMap[int, bool](INDEXES_MAX)  # by the hash of the target and the index

    async def read(self, request: Request, send: Send) -> Response:
        asked = request.query.get("index")
        if not asked.isdecimal() or asked == "0":
            return await send(request)
        at_once = without(request, "index", "wait")
        key = hash((at_once.target, asked))
        is_own = self._is_own.get(key)
        if is_own is False:
            await asyncio.sleep(POLL_S)
        response = await send(request if is_own else at_once)
        if not is_own and (current := _index(response)):
            if current == asked:
                response = await send(request)
            elif (len(asked), asked) > (len(current), current):
                self._is_own[key] = False
        self._is_own[hash((at_once.target, _index(response)))] = True
        return response


def _index(response: Response) -> str:
    return response.headers.get("X-Consul-Index", "")


class Phases:
    """Reads the migration's phase from the servers, and sends them this host's reports."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent

    async def fetch(self) -> PhaseRow:
        """Return the phase after a read barrier. Raises RostraError."""
        return read_row(PhaseRow, (await self._agent.results.fetch(CurrentPhase())).rows[""])

    async def watch(self, learn: Callable[[PhaseRow], None]) -> None:
        while True:
            try:
                live = self._agent.results.live(CurrentPhase())
                if "" in live.rows:
                    learn(read_row(PhaseRow, live.rows[""]))
                await live.wait_change(live.version, 10.0)
            except RostraError:
                await asyncio.sleep(0.5)

    async def report(self, status: Json, acknowledged_epoch: int) -> None:
        sidecars = [name for name, runner in status["Sidecars"].items() if runner == "consul"]
        report: HostReport = {
            "attached": status["Attached"],
            "fronted": status["Attached"] and status["Fronted"],
            "acknowledged": acknowledged_epoch,
            "problems": status["Problems"][:LINES_MAX],
            "compared": status["Compared"],
            "differences": status["Differences"][:LINES_MAX],
            "consul_sidecars": (sidecars + status["ConsulGRPCUsers"])[:LINES_MAX],
        }
        await self._agent.servers.call(MIGRATION_REPORT, report)


class Home:
    def __init__(self, phases: Phases, tasks: Tasks, status: Callable[[], Json]) -> None:
        self._phases = phases
        self._tasks = tasks
        self._status = status
        self._phase = PhaseRow()
        self._is_known = False
        self._indexes = Indexes()
        self._changed = asyncio.Event()
        self._readers: set[asyncio.Timeout] = set()
        self._in_flight = 0
        self._unknown_until = 0.0
        self._late_fence_until = 0.0
        self._must_report = asyncio.Event()
        self._reporting = asyncio.Lock()

    @property
    def is_consul(self) -> bool:
        return self._phase.is_consul_home

    @property
    def is_final(self) -> bool:
        return self._phase.phase == FINAL

    @property
    def name(self) -> str:
        """Return "consul" or "rostra", or "unknown" if the servers have not named a home."""
        if not self._phase.phase:
            return "unknown"
        return "consul" if self.is_consul else "rostra"

    def finish(self) -> None:
        """Make Rostra the home for good, even if the servers have forgotten the migration."""
        self._learn(PhaseRow(FINAL, self._phase.epoch + 1))

    def _require_home(self) -> None:
        if not self._phase.phase:
            raise NoLeader(
                "the migration has ended without this host: run `rostra migrate retire` if it was finalized, and"
                " otherwise `rostra migrate front -undo`"
            )

    def start(self) -> None:
        self._tasks.supervise("watch the phase", lambda: self._phases.watch(self._learn))
        self._tasks.supervise("report to the servers", self._keep_reporting)

    async def confirmed(self) -> PhaseRow:
        """Return a phase that was current at some time after this call. Raises NoLeader."""
        if not self.is_final:
            self._learn(await self._phases.fetch())
        return self._phase

    async def require_consul(self) -> None:
        phase = await self.confirmed()
        if phase.phase not in (FOLLOWING, ""):
            raise Conflict("Consul is not the home, or a cut-over has begun: see `rostra migrate status`")

    def _learn(self, phase: PhaseRow) -> None:
        before = self._phase
        if self.is_final or (self._is_known and phase.epoch <= before.epoch):
            return
        self._phase = phase
        self._is_known = True
        if (before.phase, phase.phase) == (CUTTING_OVER, FOLLOWING):
            self._late_fence_until = time.monotonic() + LATE_FENCE_S
        self._changed.set()
        self._changed = asyncio.Event()
        self._must_report.set()
        if not phase.holds_writes or phase.is_consul_home != before.is_consul_home:
            self._indexes = Indexes()
            self.wake_readers()

    # -- reads ----------------------------------------------------------------------------------------------------

    async def read(self, request: Request, to_consul: Send, to_rostra: Send, *, confirms: bool) -> Response:
        if not self._is_known:
            await self.confirmed()
        while True:
            self._require_home()
            indexes = self._indexes
            response = await self.unless_moved(indexes.read(request, to_consul if self.is_consul else to_rostra))
            if response is not None:
                if confirms:
                    await self.confirmed()
                if indexes is self._indexes:
                    return response
                if response.pieces is not None:
                    await response.pieces.aclose()
            request = without(request, "index", "wait")

    async def unless_moved(self, reading: Awaitable[Response]) -> Response | None:
        """Return the response, or None if `wake_readers` is called first."""
        interrupt = asyncio.timeout(None)
        try:
            async with interrupt:
                self._readers.add(interrupt)
                return await reading
        except TimeoutError:
            if not interrupt.expired():
                raise
            return None
        finally:
            self._readers.discard(interrupt)

    def wake_readers(self) -> None:
        while self._readers:
            self._readers.pop().reschedule(0)

    # -- writes ---------------------------------------------------------------------------------------------------

    async def write(self, request: Request, to_consul: Send, to_rostra: Send) -> Response:
        response = await self._write_once(request, to_consul, to_rostra)
        now = time.monotonic()
        if now < self._late_fence_until:
            while _is_denied_key_write(request, response) and time.monotonic() < now + REPEAT_DENIED_S:
                await asyncio.sleep(REPEAT_EVERY_S)
                response = await self._write_once(request, to_consul, to_rostra)
        return response

    async def _write_once(self, request: Request, to_consul: Send, to_rostra: Send) -> Response:
        until = time.monotonic() + HOLD_S
        while True:
            while self._phase.holds_writes:
                if not await wait_at_most(until - time.monotonic(), self._changed.wait()):
                    raise NoLeader("the write was not done, because the migration is changing the home: try again")
            phase = await self.confirmed()
            if not phase.holds_writes:
                break
        self._require_home()
        # Nothing may be awaited between the check of the phase and this count.
        self._in_flight += 1
        if not phase.is_consul_home:
            try:
                return await to_rostra(request)
            finally:
                self._write_ended()
        # Consul would finish the write even if the client disconnects, so it stays in flight.
        outcome = await shield(self._tasks.start("relay a write", self._relay(request, to_consul)))
        if isinstance(outcome, RostraError):
            raise outcome
        return outcome

    async def _relay(self, request: Request, to_consul: Send) -> Response | RostraError:
        try:
            async with asyncio.timeout(WRITE_S):
                return await to_consul(request)
        except Timeout, TimeoutError:
            self.note_unknown_write()
            return Timeout("Consul's agent has not responded to the write, and may have applied it")
        except RostraError as error:
            return error
        finally:
            self._write_ended()

    def _write_ended(self) -> None:
        self._in_flight -= 1
        if self._phase.holds_writes and not self._in_flight:
            self._must_report.set()

    def note_unknown_write(self) -> None:
        self._unknown_until = time.monotonic() + UNKNOWN_WRITE_S

    # -- reports --------------------------------------------------------------------------------------------------

    async def report(self) -> None:
        """Tell the servers this host's status, and acknowledge the phase if that is safe. Raises RostraError."""
        async with self._reporting:
            if not self._is_known:
                await self.confirmed()
            phase = self._phase
            is_busy = self._in_flight or (phase.is_consul_home and time.monotonic() < self._unknown_until)
            if phase.phase:
                await self._phases.report(self._status(), 0 if phase.holds_writes and is_busy else phase.epoch)

    async def _keep_reporting(self) -> None:
        while True:
            self._must_report.clear()
            with suppress(RostraError):
                await self.report()
            await wait_at_most(REPORT_EVERY_S, self._must_report.wait())


def _is_denied_key_write(request: Request, response: Response) -> bool:
    """Return whether the fence may have refused this write. Consul refuses a transaction with status 409."""
    return (
        response.status in (403, 409)
        and request.target.startswith(("/v1/kv/", "/v1/txn"))
        and b"Permission denied" in response.body
    )
