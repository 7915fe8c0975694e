"""Moves reads between the servers and the stored state, when an outage begins and when it ends.

The route's own handler runs in both cases; only its `Source` differs. A read that is waiting for the servers is
interrupted if the stored state can answer it. Any other read is left alone.
"""

import asyncio
import time
from contextlib import suppress

from rostra.agent.cluster.contact import Phase
from rostra.agent.context import Agent
from rostra.agent.http.blocking.driver import run_handler
from rostra.agent.http.fast_path.fast_reads import FastReads
from rostra.agent.http.fast_path.first_reads import FirstReads
from rostra.agent.http.reading.read_options import ReadOptions, read_options
from rostra.agent.http.reading.sources import STATUS_PATHS, StoredSource, choose_source, may_use_store
from rostra.agent.http.routing import Request, Response, Route
from rostra.agent.offline.api_reads import Answer
from rostra.agent.offline.outage import IN_USE_S
from rostra.agent.offline.state import OfflineState
from rostra.runtime.concurrency.slices import each_in_slices
from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.wire.errors import Denied, NoLeader, RostraError

STORED_PATHS = STATUS_PATHS | {
    "/v1/kv/{key}",
    "/v1/catalog/services",
    *(f"/v1/catalog/{kind}/{{service}}" for kind in ("service", "connect")),
    *(f"/v1/health/{kind}/{{service}}" for kind in ("service", "connect", "ingress", "checks")),
}
RETRY_S = 0.2
#: The time that a blocking query takes to look at the stored state again.
STEP_S = 0.0001
#: The delay of a response whose index is below the client's, so that a client which keeps its own index cannot spin.
LOWER_INDEX_S = 1.0
#: How long a read waits after an outage until the catalog has this host's local changes.
SETTLE_S = 3.0


class OfflineReads:
    """Serves the reads of `STORED_PATHS` in the agent's own datacenter. Keep `run` running."""

    def __init__(self, agent: Agent, offline: OfflineState, fast_reads: FastReads, first_reads: FirstReads) -> None:
        self._agent = agent
        self._offline = offline
        self._fast_reads = fast_reads
        self._first_reads = first_reads
        self._waiting: dict[asyncio.Task[object], tuple[Request, Route]] = {}
        self._interrupted: set[asyncio.Task[object]] = set()

    async def serve(self, request: Request, route: Route) -> Response:
        """Return the handler's response, from the servers or else from the stored state. Raises its errors."""
        began = time.monotonic()
        outage = self._offline.outage
        task = asyncio.current_task()
        assert task is not None
        problem = ""
        while True:
            source = choose_source(request, route, self._agent, self._offline)
            if isinstance(source, StoredSource):
                try:
                    if response := await self._from_store(request, route, source, began):
                        return response
                except NoLeader as error:
                    if request.is_stored:  # `LockClients` has spared it, so it must not wait
                        raise
                    problem = error.message
                source = choose_source(request, route, self._agent)
                request.waited_s = time.monotonic() - began
            if request.is_stored or outage.has_unsynced_changes:
                if request.is_stored or outage.phase is Phase.CURRENT:
                    request.connection.begun_reads.clear()  # they are from before the return
                await self._await_return(request)
                request.waited_s = time.monotonic() - began
            if not problem:
                self._waiting[task] = request, route
            try:
                return await run_handler(request, route, self._agent, source)
            except asyncio.CancelledError:
                if task not in self._interrupted or task.uncancel():
                    raise
            except NoLeader as error:
                if problem:
                    raise NoLeader(problem, error.reason) from None
                if outage.phase is Phase.CURRENT or not self._has_answer(request, route):
                    raise
            finally:
                self._waiting.pop(task, None)
                self._interrupted.discard(task)
            await asyncio.sleep(RETRY_S)
            request.waited_s = time.monotonic() - began

    def _has_answer(self, request: Request, route: Route) -> bool:
        with suppress(RostraError):
            if may_use_store(request, route, self._agent, self._offline):
                if request.last_query is None:
                    return route.path in STATUS_PATHS
                StoredSource(self._agent, self._offline, request).look_up(request.last_query)
                return True
        return False

    async def _from_store(self, request: Request, route: Route, source: StoredSource, began: float) -> Response | None:
        """Respond from the stored state, after a change if the request blocks. Return None if a leader responds."""
        offline = self._offline
        options = read_options(request, self._agent)
        try:
            while offline.outage.phase >= Phase.OUTAGE:
                changed = offline.changed
                response = await run_handler(request, route, self._agent, source)
                left_s = began + _hold_s(options, source.answer) - time.monotonic()
                if left_s <= 0:
                    if options.cached:
                        response.headers = response.headers | {"X-Cache": "HIT"}
                    return None if await offline.finds_leader() else response
                await wait_at_most(left_s, changed.wait())
                await request.connection.scheduler.wait_turn(STEP_S)
        except Denied:
            if not await offline.finds_leader():
                raise
        return None

    async def _await_return(self, request: Request) -> None:
        """Wait briefly until the agent has noticed the leader, and the catalog has the service's local instances."""
        outage = self._offline.outage
        name = request.params.get("service", "")
        is_own = self._offline.reads.own.runs(name) and (request.is_stored or outage.phase is Phase.CURRENT)
        deadline = time.monotonic() + SETTLE_S
        while time.monotonic() < deadline:
            is_unnoticed = request.is_stored and outage.phase >= Phase.OUTAGE
            if not is_unnoticed and not (is_own and outage.has_unsynced_changes):
                break
            await asyncio.sleep(RETRY_S / 4)
        request.is_stored = False

    async def run(self) -> None:
        """Interrupt the waiting reads during each outage, until cancelled."""
        while True:
            if not await wait_at_most(IN_USE_S / 2, self._offline.changed.wait()):
                self._fast_reads.clear()  # a cached response does not note that its service and token are in use
            elif self._offline.outage.phase >= Phase.OUTAGE:
                self._fast_reads.clear()
                self._first_reads.clear()
                await self._fast_reads.close()  # its waiting requests take the normal path
                async for task in each_in_slices(list(self._waiting)):
                    if task in self._waiting and self._has_answer(*self._waiting[task]):
                        del self._waiting[task]
                        self._interrupted.add(task)
                        task.cancel()


def _hold_s(options: ReadOptions, answer: Answer | None) -> float:
    """Return how long after its arrival a request gets this answer."""
    if answer is None or not options.index or answer.rows.index > options.index:
        return 0.0
    has_local_change = answer.rows.index < options.index <= answer.record.index
    return min(LOWER_INDEX_S, options.wait_s) if has_local_change else options.wait_s
