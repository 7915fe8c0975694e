"""Anti-entropy: make this node's rows in the catalog match the agent's local state.

`sync_plan.py` turns the differences into catalog writes. `AntiEntropy` sends those writes in sync *rounds*. A round
runs after each local change, and whenever the agent's watches on the catalog report a change other than its own write.
A service that somebody deregisters from the catalog is therefore registered again. Rounds never overlap, and each round
covers all changes since the previous round. After making a change, call `settled` to wait for the round that syncs it.

The node is registered along with its services. The check `serfHealth` and the service `consul` belong to the servers,
and are never touched.

A normal round compares only the services and checks that changed (its *scope*), so its cost does not depend on how many
others exist. A *full* round compares everything. Full rounds run at startup, every minute, after an error or a
reconnection, and to retry writes that the servers refused. Everything is also compared if the watches contradict one of
the agent's recent writes.

A refused token must not keep a failed instance in service. If a write is refused, its failed checks and deregistrations
are sent with the node's key instead (`own_node.py`). The same key reads the rows that the agent's token cannot read.
"""

import asyncio
import random as _random
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import closing
from dataclasses import dataclass, field, replace
from itertools import batched
from typing import TYPE_CHECKING, Any, NamedTuple

from rostra.agent.checks.check import CRITICAL, PASSING
from rostra.agent.cluster.access.tokens import Tokens
from rostra.agent.cluster.interface import Servers
from rostra.agent.registration import catalog_view, own_node
from rostra.agent.registration.catalog_view import CatalogWatches, RecentWrites, RowKey, Scope
from rostra.agent.registration.leader_report import LeaderReport
from rostra.agent.registration.sync_plan import NodeIdentity, NodeView, Step, plan, tags_to_adopt
from rostra.runtime.clocks.ticks import next_tick
from rostra.runtime.concurrency.tasks import Tasks, finish_all, wait_at_most
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as _log
from rostra.runtime.observability.metrics import Histogram, Metrics
from rostra.server.state.discovery.catalog import (
    Deregister,
    NodeServices,
    Register,
    refusal_state,
)
from rostra.server.state.discovery.health import NodeChecks
from rostra.server.state.engine.normalize import is_worse
from rostra.server.state.engine.rows import CheckRow, NodeRow, ServiceRow
from rostra.wire.caller import Caller
from rostra.wire.conventions.refusals import OF_NODE_MAX, TEXT_CHARS_MAX
from rostra.wire.errors import Denied, RostraError
from rostra.wire.methods.mesh import REFUSALS_REPORT

if TYPE_CHECKING:
    from rostra.agent.cluster.caching.cache import Results
    from rostra.agent.registration.local import LocalAgent
    from rostra.agent.registration.registered import LocalService

FULL_EVERY_S = 60.0
RETRY_S = 15.0
BEHIND_TELL_S = 10.0  # while there is no leader, the sync is retried every second
#: How long a caller waits for the catalog. Once the catalog is unreachable, all callers share this time.
SETTLE_WITHIN_S = 2.0
_AT_ONCE = 16  # concurrent writes


log = _log.get("agent.sync")


class Refusal(NamedTuple):
    """A refused write for an instance, or for the node if `step.token_of` is ""."""

    step: Step
    reason: str
    is_denied: bool  # by ACLs
    service_name: str = ""
    state: str = ""  # see `refusal_state`; "" if the catalog cannot be read


@dataclass(eq=False, repr=False)
class AntiEntropy:
    """The sync loop: runs `plan` whenever the agent and the catalog may differ, and writes the resulting commands."""

    local: LocalAgent
    servers: Servers
    results: Results
    identity: NodeIdentity
    is_server: bool = False
    tokens: Tokens = field(default_factory=Tokens)
    writes_intervals: bool = False  # see `LocalCheck.with_interval`
    full_every_s: float = FULL_EVERY_S
    retry_s: float = RETRY_S
    random: Callable[[], float] = _random.random

    def __post_init__(self) -> None:
        #: Held while a round writes. Acquire it to keep this node's catalog rows unchanged.
        self.writing = asyncio.Lock()
        self._wake = asyncio.Event()
        self._full_due = True
        self._changes = 0  # number of local changes so far
        self._through = -1  # value of `_changes` at the start of the last completed round
        self._scope = Scope()  # of the next round
        #: By service ID in lower case ("": the node): the steps that were refused when it was last compared, and why.
        self._refusals: dict[str, list[Refusal]] = {}
        self.refusal_report = LeaderReport(REFUSALS_REPORT)
        self._retry_at: float | None = None  # monotonic; set while there are refusals
        self._postponed = Scope()  # waits for checks whose failure is in doubt, see `recovery.py`
        self._withheld: set[str] = set()  # the service IDs, in lower case, whose failure the catalog therefore lacks
        self._waiting: dict[asyncio.Future[None], int] = {}  # -> the change number that the caller waits for
        self._failing_since: float | None = None
        self._failure = ""
        self._denied_since: float | None = None  # since when the servers refuse to read with the agent's token
        self._is_token_denied = False  # the agent's token, by the watches
        self._sees_all = True  # False if the last direct read may have lacked rows
        self._written = RecentWrites()
        #: While a round writes: the rows that the watches report. A report can arrive before the result of its write.
        self._reported: set[RowKey] | None = None
        self._is_reading = False  # from the start of a direct read until one succeeds; it may forget recent writes
        self._rounds = Histogram()
        self._tasks = Tasks("agent.sync")
        self._unfollow = self.local.on_change(self._local_changed)
        self._refused: dict[str, str] = {}  # step -> the refusal that was logged
        self._behind = _log.RateLimited(log, BEHIND_TELL_S)
        self.tokens.on_change.append(self.trigger)

    def measure(self, metrics: Metrics) -> None:
        metrics.alias("sync.round", self._rounds)
        metrics.gauge("sync.refused", lambda: len(self._refusals))
        metrics.gauge("sync.failing_seconds", self._failing_s)

    def _failing_s(self) -> float:
        since = [at for at in (self._failing_since, self._denied_since) if at is not None]
        return time.monotonic() - min(since) if since else 0

    async def start(self) -> None:
        self._tasks.supervise("sync", self._run)
        self._tasks.supervise("full sync", self._full_timer)

    async def stop(self) -> None:
        self._unfollow()
        await self._tasks.stop()

    def trigger(self) -> None:
        """Schedule a comparison of all services and checks. Calls within one loop iteration are coalesced."""
        self._changes += 1
        self._compare_soon([*self.local.services, *self._refusals], self.local.checks)

    def _local_changed(self) -> None:
        self._changes += 1
        change = self.local.last_change
        self._compare_soon(change.services, change.checks)

    def _catalog_changed(self, keys: Collection[RowKey]) -> None:
        """Schedule a comparison of the rows that the watches report, unless the agent has just written them."""
        if keys and self._reported is not None:
            self._reported.update(keys)
            return
        if keys and self._written.covers(keys) and not self._is_reading and not self._is_token_denied:
            return
        self._compare_soon((i for what, i in keys if what == "service"), (i for what, i in keys if what == "check"))

    def _compare_soon(self, service_ids: Iterable[str], check_ids: Iterable[str]) -> None:
        if not self._full_due:  # else the scope would grow without limit while there are no servers
            self._scope.add(service_ids, check_ids)
        self._wake.set()

    @property
    def is_settled(self) -> bool:
        """True if the catalog reflects the local state, except for what the servers refuse."""
        return self._through >= self._changes

    async def settled(self, *service_ids: str, within_s: float = SETTLE_WITHIN_S) -> str:
        """Wait up to `within_s` seconds until the catalog reflects the local state.

        Return "" on success. Otherwise return why the sync did not complete, or why the servers refused one of
        `service_ids`. The ID "" stands for the node itself. Once the catalog has been unreachable for `within_s`
        seconds, calls return immediately until a sync succeeds.
        """
        if self._through < self._changes:
            began = time.monotonic()
            if self._failing_since is not None:
                within_s += self._failing_since - began
            if within_s <= 0 or not await self._wait_through(self._changes, within_s):
                if self._failing_since is None:
                    self._failing_since = began
                return self._failure or "the servers did not answer in time"
        return next((one.reason for i in service_ids for one in self._refusals.get(i.lower(), ())), "")

    def withholds_failure(self, service_id: str) -> bool:
        """Return whether the catalog lacks a failure of this service, or of the node for "", because it is in doubt."""
        return service_id.lower() in self._withheld

    def refusals(self) -> list[Refusal]:
        """Return one current refusal for the node and for each instance that has any.

        A removal is included only if ACLs deny it, because the servers refuse removals during a normal live migration.
        """
        found = []
        for _, refused in sorted(self._refusals.items()):
            found += [one for one in refused if one.is_denied or isinstance(one.step.command, Register)][:1]
        return found

    def refused_rows(self) -> list[tuple[str, str, str, str]]:
        """Return (service ID, name, reason, state) of the refusals, truncated to the limits of a report."""
        end = TEXT_CHARS_MAX
        refusals = self.refusals()[:OF_NODE_MAX]
        return [(one.step.token_of[:end], one.service_name[:end], one.reason[:end], one.state) for one in refusals]

    def refused_services(self) -> list[Refusal]:
        """Return the refusals to register an instance or its checks."""
        return [one for one in self.refusals() if one.step.token_of and isinstance(one.step.command, Register)]

    async def _wait_through(self, change: int, within_s: float) -> bool:
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting[waiter] = change
        try:
            return await wait_at_most(within_s, waiter)
        finally:
            self._waiting.pop(waiter, None)

    async def _run(self) -> None:
        while True:
            # The watches cover only this node. They also fire if a reconnection brings different rows.
            token = self.tokens.agent
            self._full_due = True
            services = self.results.live(NodeServices(self.identity.name), token=token)
            checks = self.results.live(NodeChecks(self.identity.name), token=token)
            with closing(CatalogWatches(services, checks, self._catalog_changed)) as watches:
                await self._run_with(token, watches)

    async def _run_with(self, token: str, watches: CatalogWatches) -> None:
        """Run sync rounds until the agent's token changes."""
        while token == self.tokens.agent:
            try:
                if await watches.ready(60.0):
                    async with self.writing:
                        self._wake.clear()
                        began = time.monotonic()
                        await self._round(watches)
                        self._rounds.add((time.monotonic() - began) * 1000)
                    await self._wait_for_work(watches)
            except RostraError as error:
                why = self.tokens.named(error, token).message
                self._fail(why)
                self._wake.clear()  # a refused watch also sets the event
                self._behind.warn("cannot update the catalog; retrying", error=why)
                await wait_at_most(min(1.0, self._retry_pause_s()), self._wake.wait())

    async def _wait_for_work(self, watches: CatalogWatches) -> None:
        """Wait until a round is needed. Meanwhile, forget the recent writes that the watches confirm."""
        while True:
            due = [at for at in (self._written.due_at(), self._retry_at) if at is not None]
            is_woken = await wait_at_most(min(due) - time.monotonic() if due else None, self._wake.wait())
            if is_woken or self._is_retry_due() or not self._written.expire(watches):
                return

    def _is_retry_due(self) -> bool:
        return self._retry_at is not None and self._retry_at <= time.monotonic()

    async def _round(self, watches: CatalogWatches) -> None:
        is_full = self._full_due or self._is_retry_due() or watches.is_denied != self._is_token_denied
        self._is_token_denied = watches.is_denied
        self._full_due = False
        scope, self._scope = self._scope, Scope()
        scope.add(self._postponed.services, self._postponed.checks)
        self._postponed = Scope()
        if is_full or not self._written.expire(watches):
            self._is_reading = True
            catalog = await self._read(is_full)
            self._is_reading = False
            inventory = self.local.inventory
            scope.add([*inventory.services, *catalog.services, *self._refusals], inventory.checks)
        else:
            catalog = self._complete(scope, watches)
        self._reported = set()
        try:
            is_accepted = await self._compare(catalog, scope=scope, is_full=is_full)
        finally:
            reported, self._reported = self._reported, None
            if reported:
                self._catalog_changed(reported)
        if is_accepted:
            self._retry_at = None
        elif is_full or self._retry_at is None:
            self._retry_at = time.monotonic() + self._retry_pause_s()

    def _complete(self, scope: Scope, watches: CatalogWatches) -> NodeView:
        """Extend `scope`, the set of IDs to sync, with the related rows that `plan` needs. Return the catalog's rows
        for the extended scope.

        The related rows are the node, the checks of each changed service, and the service of each check. If the servers
        refused to write some checks of a service in the scope, those checks are added too. They must be retried,
        because this sync replaces all recorded refusals of that service.
        """
        inventory = self.local.inventory
        services = [service for folded in scope.services for service in inventory.services_like(folded)]
        scope.add([""], [check.row.id for service in services for check in inventory.checks_of(service.row.id)])
        while True:
            scope.add(check.row.service_id for folded in scope.checks for check in inventory.checks_like(folded))
            catalog = self._written.laid_over(watches.picture(scope), scope)
            size = len(scope)
            refused = [one.step for folded in scope.services for one in self._refusals.get(folded, ())]
            scope.add(
                (row.service_id for row in catalog.checks.values()), (i for one in refused for i in one.check_ids)
            )
            if len(scope) == size:
                return catalog

    def _fail(self, why: str) -> None:
        self._full_due = True
        self._failure = why
        if self._failing_since is None:
            self._failing_since = time.monotonic()

    def _settle(self, change: int) -> None:
        """Record that the local changes up to number `change` are synced, and wake the callers of `settled` that wait
        for them.
        """
        self._through = change
        self._failing_since = None
        self._failure = ""
        for waiter, awaited in self._waiting.items():
            if awaited <= change and not waiter.done():
                waiter.set_result(None)

    async def _read(self, is_full: bool) -> NodeView:
        """Read this node's rows directly from the servers.

        If ACLs hide rows from the agent's token, they are read with the node's key. If that is refused too,
        hidden rows count as missing with `is_full`, so they are written again. Without it, the agent's recent
        writes are applied to the result, so that a sync shortly after a full one can remove obsolete hidden rows.
        """
        token = self.tokens.agent
        read = NodeView(None, {}, {})
        self._sees_all = False
        try:
            services = await self.results.fetch(NodeServices(self.identity.name), token=token)
            checks = await self.results.fetch(NodeChecks(self.identity.name), token=token)
        except Denied:
            self._denied_since = self._denied_since or time.monotonic()
        else:
            self._denied_since = None
            read = NodeView.of(services.rows, checks.rows)
            self._sees_all = not (services.hides or checks.hides)
        watched = NodeView(None, {}, {}) if self._is_token_denied else read
        if not self._sees_all:
            with own_node.unless_refused():
                nodes = await own_node.read_table(self.servers, "nodes", NodeRow)
                read = NodeView(
                    next(iter(nodes.values()), None),
                    await own_node.read_table(self.servers, "services", ServiceRow),
                    await own_node.read_table(self.servers, "checks", CheckRow),
                )
                self._sees_all = True
        hidden_s = catalog_view.WATCH_LAG_S if is_full else self.full_every_s
        self._written.confirm(read, None if self._sees_all else hidden_s)
        if watched is not read:
            self._written.remember(read, watched, self.full_every_s)
        return read if is_full else self._written.laid_over(read)

    async def _compare(self, catalog: NodeView, *, scope: Scope, is_full: bool) -> bool:
        """Write the differences within `scope` to the catalog. Return False if the servers still refuse any write.

        A refused write does not block the other writes.
        """
        local = self.local
        services = {one.row.id: one for i in sorted(scope.services) for one in local.inventory.services_like(i)}
        checks = {one.row.id: one for i in sorted(scope.checks) for one in local.inventory.checks_like(i)}
        new = [service for service in services.values() if service.is_new]
        for service_id, tags in tags_to_adopt(_rows(services), catalog).items():
            if is_full or not services[service_id].is_new:
                local.adopt_tags(service_id, tags)
        change = self._changes
        in_doubt = [check.row for check in checks.values() if local.recovery.is_in_doubt(check)]
        check_rows = _rows(checks)
        for check_id in checks if self.writes_intervals else ():
            check = checks[check_id]
            if check.spec is not None and check.spec.interval_s:
                check_rows[check_id] = check.with_interval(check.row)
        ours = NodeView(catalog.node, _rows(services), check_rows)
        withheld = _as_listed(in_doubt, catalog)
        self._withheld = {row.service_id.lower() for row in withheld.values()}
        if in_doubt:
            self._postponed.add(checks=(row.id for row in in_doubt))
            published = {**ours.checks, **withheld}
            for row in in_doubt:  # a listed proxy that lacks the check of its service counts as passing
                if checks[row.id].follows and row.id not in catalog.checks and row.service_id in catalog.services:
                    del published[row.id]
            ours = replace(ours, checks=published)
        deferred = local.deferred_outputs(checks)
        # A denied agent token is shown as a refusal for the node, even if the node's row is up to date.
        compared = replace(catalog, node=None) if self._is_token_denied else catalog
        steps = plan(self.identity, ours.services, ours.checks, compared, is_server=self.is_server, deferred=deferred)
        if in_doubt:
            steps = self._without_early_removals(steps, in_doubt, catalog)
        refusals: dict[str, list[Refusal]] = {}

        async def write(step: Step) -> None:
            if refusal := await self._write(step):
                refusals.setdefault(step.token_of.lower(), []).append(refusal)
                await self._report_failures(refusal, ours, catalog)
            else:
                self._written.note(step, ours)

        for stage in sorted({step.stage for step in steps}):
            of_stage = [step for step in steps if step.stage == stage]
            for batch in batched(of_stage, _AT_ONCE, strict=False):
                # Wait for all writes before the next round, so that a late write cannot undo a newer one.
                await finish_all(*map(write, batch))
        if refusals or self._refusals:
            self._replace_refusals(scope, {i: self._described(some, ours, catalog) for i, some in refusals.items()})
        for service in new:
            service.is_new = service.row.id.lower() in refusals
        accepted = (row for row in ours.services.values() if row.id.lower() not in refusals)
        local.ports.note_listed(scope.services - refusals.keys(), accepted, is_complete=is_full and not refusals)
        self._settle(change)
        return not self._refusals

    def _replace_refusals(self, scope: Scope, refusals: dict[str, list[Refusal]]) -> None:
        before = {one.step.what for i in scope.services for one in self._refusals.pop(i, ())}
        for what in before - {one.step.what for refused in refusals.values() for one in refused}:
            self._refused.pop(what, None)  # the write is no longer needed
        self._refusals |= refusals
        if before or refusals:
            self.refusal_report.set(row[:3] for row in self.refused_rows())

    async def _report_failures(self, refusal: Refusal, ours: NodeView, catalog: NodeView) -> None:
        """Report the checks of a refused write that are worse than in the catalog.

        If the server does not accept a critical check, deregister its instance, for which the agent's token suffices.
        """
        refused = refusal.step
        service_id = refused.token_of
        if not isinstance(refused.command, Register) or (self._sees_all and not catalog.lists(service_id)):
            return
        for row in (ours.checks[check_id] for check_id in refused.check_ids):
            listed = catalog.checks.get(row.id)
            before = listed.status if listed is not None and listed.service_id == row.service_id else PASSING
            if not is_worse(row.status, before) or self._awaits_probe(row):
                continue
            with own_node.unless_refused():
                if await own_node.fail_check(self.servers, row):
                    log.warn(
                        "reported a failed check without a token; it needs a working token to recover", check=row.id
                    )
                    self._full_due = True  # the watches may not show the new row
                    self._wake.set()
                continue
            if refusal.is_denied and service_id and row.status == CRITICAL:
                with own_node.unless_refused():
                    await self._send(Deregister(self.identity.name, service_id), Caller(self.tokens.agent))
                return

    def _awaits_probe(self, row: CheckRow) -> bool:
        """Return True if a check is critical although no probe says so, as a new check is."""
        check = self.local.checks.get(row.id)
        return check is None or (row.status == CRITICAL and check.task is not None and not check.thresholds.has_failed)

    def _described(self, refused: list[Refusal], ours: NodeView, catalog: NodeView) -> list[Refusal]:
        """Add the service's name and its state in the catalog to the refusals of one instance."""
        service_id = refused[0].step.token_of
        service = ours.services.get(service_id) or catalog.services.get(service_id)
        is_listed = catalog.lists(service_id)
        checks = (catalog.checks[i] for one in refused for i in one.step.check_ids if i in catalog.checks)
        state = refusal_state(is_listed, checks) if is_listed or self._sees_all else ""
        return [one._replace(service_name=service.name if service else "", state=state) for one in refused]

    def _without_early_removals(self, steps: list[Step], in_doubt: list[CheckRow], catalog: NodeView) -> list[Step]:
        """Postpone the removal of each instance whose port another instance of its service has, which may recover."""
        recovering = filter(None, (self.local.services.get(row.service_id) for row in in_doubt))
        endpoints = {(one.row.name, one.row.address, one.row.port) for one in recovering}
        due = []
        for step in steps:
            service_id = step.command.service_id if isinstance(step.command, Deregister) else None
            removed = catalog.services.get(service_id or "")
            if removed and (removed.name, removed.address, removed.port) in endpoints:
                self._postponed.add([removed.id])
            else:
                due.append(step)
        return due

    async def _write(self, step: Step) -> Refusal | None:
        """Send the command of `step` to the servers. Return None unless they refuse it.

        If there is no leader or the write times out, raise the error, because it affects all other writes too.
        """
        service = self.local.services.get(step.token_of)
        token = self._token_for(service)
        try:
            await self._send(step.command, Caller(token))
        except RostraError as error:
            if error.code in ("no_leader", "timeout"):
                raise
            why = self.tokens.named(error, token, of=step.token_of if service and service.token else "").message
            if self._refused.get(step.what) != why:
                self._refused[step.what] = why
                write = log.warn if isinstance(error, Denied) else log.err
                write("the servers refuse a registration", what=step.what, error=why)
            return Refusal(step, why or error.code, isinstance(error, Denied))
        except Exception as error:  # a row that cannot even be sent must not keep the others from the catalog
            conditions.report_defect("anti-entropy", error, what=step.what)
            return Refusal(step, "it cannot be written, see the agent's log", False)
        log.debug("wrote to the catalog", what=step.what)
        if self._refused.pop(step.what, None) is not None:
            log.info("the servers accept a registration that they refused before", what=step.what)
        return None

    async def _send(self, command: Register | Deregister, caller: Caller) -> None:
        """Send one command to the servers. A denied deregistration of an instance is retried with the node's key."""
        try:
            await self.servers.write(command, caller=caller)
        except Denied:
            service_id = command.service_id if isinstance(command, Deregister) else None
            if not service_id or not await own_node.deregister(self.servers, service_id):
                raise

    def _token_for(self, service: LocalService | None) -> str:
        if service is None:  # the node itself, or a service that is gone: the agent may write its node
            return self.tokens.agent
        return self.tokens.of_service(service.token, from_file=bool(service.from_file))

    def _retry_pause_s(self) -> float:
        return self.retry_s * (1.0 + self.random())

    async def _full_timer(self) -> None:
        """Request a full round periodically, and after each reconnection to the servers. Retry postponed writes."""
        loop = asyncio.get_running_loop()
        due = loop.time() + self.full_every_s * (1.0 + self.random())
        was_connected = self.servers.connected
        while True:
            await next_tick(min(1.0, self.full_every_s))
            is_connected = self.servers.connected
            if loop.time() >= due or (is_connected and not was_connected):
                due = loop.time() + self.full_every_s * (1.0 + self.random())
                self._full_due = True
                self._wake.set()
            was_connected = is_connected
            if self._postponed:
                self._wake.set()


def _as_listed(rows: Iterable[CheckRow], catalog: NodeView) -> dict[str, CheckRow]:
    """Return those of `rows` that have a better status in the catalog, with that status."""
    return {
        row.id: row._replace(status=listed.status, output=listed.output, definition=listed.definition)
        for row in rows
        if (listed := catalog.checks.get(row.id)) and is_worse(row.status, listed.status)
    }


def _rows(local: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value.row for key, value in local.items()}
