"""The event loop's interface to this host's flow log, which counts the calls between services.

The proxies' reports are counted, and queries are run, in one worker thread. A host that has never had a proxy starts no
thread, and no server queries it. Every other host keeps a stream to its server open, on which the server sends queries
(`server/methods/flows.py`).
"""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, suppress
from functools import partial
from itertools import islice, zip_longest
from pathlib import Path
from typing import Any

from rostra.acl.intention import HERE
from rostra.agent.cluster.interface import Servers
from rostra.agent.definitions.proxy_kinds import PROXIES
from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.flows.flow_log import Answer, FlowLog
from rostra.agent.proxies.flows.lines import Lines, Served
from rostra.agent.proxies.flows.pipes import Pipes
from rostra.agent.proxies.xds.authorization.jwt_reasons import FAILURE_PREFIX, OF_OTHER_KEYS
from rostra.agent.registration.proxy_choice import service_of
from rostra.mesh.flows import DENIED, FLOWS_MAX, MINUTE, SOURCE, Counts, Flow, FlowQuery
from rostra.mesh.proxy_limits import BY_RULE
from rostra.runtime import fast_json
from rostra.runtime.clocks.trusted_clock import TrustedClock
from rostra.runtime.concurrency.tasks import Tasks, shield, wait_at_most
from rostra.runtime.observability import log as logging
from rostra.runtime.observability.metrics import Metrics
from rostra.wire.blocks import blocks_of
from rostra.wire.errors import RostraError, Timeout
from rostra.wire.methods.mesh import FLOWS_QUERIES, FLOWS_RESPOND, FlowBlocks, HostFlows
from rostra.wire.transport.frames import RPC_FRAME_BYTES_MAX, unpack

log = logging.get("agent.flows")

#: Reports are batched for this long, because each batch wakes the thread.
BATCH_S = 0.25
#: Time limit for a query to read files. The server's timeout is longer.
READ_S = 5.0
_CALLERS_S = 1.0
WAITING_BYTES_MAX = 16 << 20
WAITING_CALLS_MAX = 32_768
QUESTIONS_MAX = 32
#: Maximum number of distinct denied flows that are logged per batch. The flow log has all of them.
_DENIALS_SAID_MAX = 16
#: The same for flows that have reached a limit.
_LIMITED_MAX = 256
_AGAIN_S = 1.0


class FlowCollector:
    """Collector of the flows that this host's proxies report. The constructor does no I/O."""

    def __init__(self, servers: Servers, envoys: Envoys) -> None:
        config = envoys.config()
        directory = Path(config.data_dir, "flows") if config.data_dir and not config.dev else None
        bytes_max = config.ledger_mb << 20
        #: Each is called with every batch of the outbound TCP connections that Envoys have closed.
        self.on_connections: list[Callable[[list[tuple[Flow, Counts]]], None]] = []
        self._servers = servers
        self._envoys = envoys
        self._directory = directory
        self._is_on = bytes_max > 0
        self._flow_log = FlowLog(directory, bytes_max, self._warn, TrustedClock())
        self._lines = Lines({})
        self._thread = ThreadPoolExecutor(1, "ledger")
        self._tasks = Tasks("agent.flows")
        self._pipes = Pipes(self._heard)
        self._key_pipes = Pipes(partial(refetch, envoys))
        self._warnings = logging.RateLimited(log, 60.0)
        self._text = bytearray()
        self._calls = list[tuple[Flow, Counts]]()
        self._services: dict[str, str] = {}  # by proxy ID
        self._proxy_counts = Counter[str]()  # by service
        self._changed_services = set[str]()
        self._has_news = asyncio.Event()
        self._dropped = self._questions = 0
        self._is_begun = False

    def start(self) -> None:
        self._envoys.on_change.append(self._follow_keys)
        self._follow_keys()
        if self._is_on:
            self._loop = asyncio.get_running_loop()
            self._envoys.on_change.append(self._follow)
            if self._directory and self._directory.exists():
                self._begin()
            self._follow()
            local = self._envoys.local
            local.on_change(lambda: self._follow_services(local.last_change.proxies))
            self._follow_services(local.with_draining)

    async def stop(self) -> None:
        await self._tasks.stop()
        self._pipes.follow(set())
        self._key_pipes.follow(set())
        if self._is_begun:
            await self._take()
            await self._run(self._flow_log.store, time.time())
        self._thread.shutdown(wait=False, cancel_futures=True)

    def report(self, calls: list[tuple[Flow, Counts]]) -> None:
        """Queue the calls that a built-in proxy reports, or count them as dropped if the queue is full."""
        self._begin()
        if len(self._calls) > WAITING_CALLS_MAX:
            self._dropped += sum(counts[0] for _, counts in calls)
        elif self._is_begun:
            self._calls += calls
            self._has_news.set()

    async def answer(self, question: FlowQuery) -> Answer:
        """Query this host's flow log. Raises Timeout if too many queries are pending."""
        ends = time.monotonic() + READ_S
        return await self._asked(lambda: self._flow_log.answer(question, time.time(), lambda: time.monotonic() > ends))

    async def metrics(self) -> Metrics:
        """Return the flow metrics.

        If the worker thread is stuck, for example on a hung disk, return empty metrics, so that scrapes still work.
        """
        with suppress(Timeout, TimeoutError):
            async with asyncio.timeout(READ_S):
                return await self._asked(self._flow_log.metrics)
        return Metrics()

    async def callers(self) -> dict[str, tuple[str, str]]:
        """Return a copy of `Lines.callers`, or {} if the worker thread is stuck."""
        with suppress(Timeout, TimeoutError):
            async with asyncio.timeout(_CALLERS_S):
                return await self._asked(lambda: dict(self._lines.callers))
        return {}

    def _follow(self) -> None:
        envoys = self._envoys
        if not self._is_begun and any(one.row.kind in PROXIES for one in envoys.local.services.values()):
            self._begin()
        try:
            if not self._tasks.stopped:
                self._pipes.follow({envoys.directory / f"{name}.flows" for name in envoys.names})
                envoys.counted = envoys.names
        except OSError as error:
            self._warn("cannot read Envoy's flows", error=str(error))

    def _follow_keys(self) -> None:
        envoys = self._envoys
        try:
            if not self._tasks.stopped:
                self._key_pipes.follow({envoys.directory / f"{name}.unknown_keys" for name in envoys.names})
                envoys.reporting_keys = envoys.names
        except OSError as error:
            self._warnings.warn("cannot read Envoy's reports of unknown JWT keys", error=str(error))

    def _follow_services(self, proxy_ids: Iterable[str]) -> None:
        """Note the services that have gained or lost one of these proxies."""
        for proxy_id in proxy_ids:
            row = self._envoys.proxy(proxy_id)
            old = self._services.pop(proxy_id, "")
            new = service_of(row).lower() if row else ""
            if new:
                self._services[proxy_id] = new
            for service, step in ((old, -1), (new, 1)):
                if service and old != new:
                    self._proxy_counts[service] += step
                    if not self._proxy_counts[service]:
                        del self._proxy_counts[service]
                    if self._is_begun:
                        self._changed_services.add(service)
                        self._has_news.set()

    def _begin(self) -> None:
        if self._is_on and not self._is_begun and not self._tasks.stopped:
            self._is_begun = True
            self._thread.submit(self._flow_log.open)
            self._tasks.supervise("count flows", self._count)
            self._tasks.supervise("answer questions about flows", self._listen)

    def _heard(self, lines: bytes) -> None:
        if len(self._text) > WAITING_BYTES_MAX:
            self._dropped += lines.count(b"\n")
        else:
            self._text += lines
            self._has_news.set()

    async def _count(self) -> None:
        while True:
            await wait_at_most(MINUTE - time.time() % MINUTE, self._has_news.wait())
            await asyncio.sleep(BATCH_S)
            await self._take()

    async def _take(self) -> None:
        self._has_news.clear()
        text = self._text
        calls = self._calls
        self._text = bytearray()
        self._calls = []
        services = dict(self._served()) if text else self._lines.services
        denied = Counter[Flow]()
        limited = set[Flow]()
        connections = list[tuple[Flow, Counts]]()
        dropped = self._dropped
        self._dropped = 0
        presence = {service: service in self._proxy_counts for service in self._changed_services}
        self._changed_services.clear()

        def noted(those: Iterable[tuple[Flow, Counts]]) -> Iterator[tuple[Flow, Counts]]:
            for call in those:
                if call[0].decision == DENIED:
                    denied[call[0]] += 1
                elif call[0].rule in BY_RULE:
                    limited.add(call[0])
                if call[0].protocol == "tcp" and call[0].reporter == SOURCE and call[1][0]:
                    connections.append(call)
                yield call

        def work() -> None:
            for service, is_present in presence.items():
                self._flow_log.pairs.set_present(service, is_present)
            lines = self._lines = self._lines if services == self._lines.services else Lines(services, self._lines)
            limited.update(flow for flow, _ in calls if flow.rule in BY_RULE)
            self._flow_log.take(calls, time.time())
            self._flow_log.take(noted(lines.calls(bytes(text))), time.time())
            self._flow_log.drop(dropped)
            self._flow_log.losses["dropped"] += lines.unreadable  # an agent restart truncates one line
            lines.unreadable = 0

        await shield(self._run(work))  # cancellation must not lose the batch
        for observer in self.on_connections if connections else ():
            observer(connections)
        while self._lines.unrouted:
            self._envoys.reached_limits.add(*self._lines.unrouted.pop())
        while self._lines.failed_handshakes:
            names, failure = self._lines.failed_handshakes.popitem()
            self._envoys.failed_handshakes.add(*names, failure)
        for flow in islice(limited, _LIMITED_MAX):
            upstream = flow.destination if flow.reporter == SOURCE else ""
            self._envoys.reached_limits.add(flow.own, BY_RULE[flow.rule], upstream)
        for flow, n in islice(denied.items(), _DENIALS_SAID_MAX):
            what = {"method": flow.method, "path": flow.route} if flow.method else {}
            event = "request denied" if flow.method else "connection denied"
            log.info(event, source=flow.source, destination=flow.destination, **what, rule=flow.rule, count=n)

    def _served(self) -> Iterator[tuple[str, Served]]:
        for view in (fed.view for feed in self._envoys.feeds for fed in feed.proxies.values() if fed.view):
            limited = frozenset(
                target["Service"].lower()
                for upstream in view.traffic.outbound
                if upstream.config.get("limits", {}).get("max_concurrent_requests")
                for target in upstream.chain["Targets"].values()
            )
            for one in (view.traffic.own, *(linked.inbound for linked in view.traffic.linked)):
                protocol = "tcp" if one.protocol == "tcp" else "http"
                origins = {site.trust_domain: one.origin(site.trust_domain) for site in one.sites}
                yield (
                    one.service.lower(),
                    Served(protocol, one.intentions, origins | {view.snapshot.trust_domain: HERE}, limited),
                )

    async def _listen(self) -> None:
        while True:
            with suppress(RostraError):  # meanwhile, results list this host as silent
                async with aclosing(self._servers.download(FLOWS_QUERIES, {})) as questions:
                    async for packed in questions:
                        self._tasks.start("answer about flows", self._tell(*unpack(packed)[:2]))
            await asyncio.sleep(_AGAIN_S)

    async def _tell(self, number: int, fields: Any) -> None:
        with suppress(RostraError):
            told = await self._run(packed, await self.answer(FlowQuery.read(fields)))
            await self._servers.call(
                FLOWS_RESPOND, HostFlows(**told, id=number, knows_until=True, now_ms=int(time.time() * 1000)), once=True
            )

    async def _asked[T](self, work: Callable[[], T]) -> T:
        if not self._is_begun:
            return work()  # there is nothing to read
        if self._questions >= QUESTIONS_MAX:
            raise Timeout("too many flow queries are pending at this agent; try again")
        self._questions += 1
        try:
            return await self._run(work)
        finally:
            self._questions -= 1

    def _run[T](self, work: Callable[..., T], *args: object) -> asyncio.Future[T]:
        return asyncio.get_running_loop().run_in_executor(self._thread, work, *args)

    def _warn(self, event: str, **fields: Any) -> None:
        self._loop.call_soon_threadsafe(partial(self._warnings.warn, event, **fields))


def packed(answer: Answer) -> FlowBlocks:
    """Encode as many flows as fit in one RPC frame, round-robin by service, so that no service crowds out the
    others.
    """
    of_service: dict[str, list[tuple[Flow, list[int]]]] = {}
    for row in answer.tallies.items():
        of_service.setdefault(row[0].own, []).append(row)
    rows = (row for turn in zip_longest(*of_service.values()) for row in turn if row)
    blocks = []
    room = RPC_FRAME_BYTES_MAX - (16 << 10)
    for block in blocks_of(islice(rows, FLOWS_MAX)):
        if (room := room - len(block)) < 0:
            break
        blocks.append(block)
    return {"blocks": blocks, "is_partial": answer.is_partial or room < 0 or len(answer.tallies) > FLOWS_MAX}


def refetch(envoys: Envoys, lines: bytes) -> None:
    """Read Envoy's reports of tokens that no key verifies (`observability/flows.py`), and have the keys fetched again.

    The reports have their own FIFO, so that a key rotation does not depend on the flow log.
    """
    for provider in {name for line in set(lines.splitlines()) for name in _providers(line)}:
        envoys.files.keys.refetch(provider)


def _providers(line: bytes) -> Iterator[str]:
    with suppress(ValueError, AttributeError, KeyError, TypeError):  # an agent restart truncates one line
        for key, value in fast_json.loads(line)["jwt"].items():
            if key.startswith(FAILURE_PREFIX) and value["message"].startswith(OF_OTHER_KEYS):
                yield key.removeprefix(FAILURE_PREFIX)
