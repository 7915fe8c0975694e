"""Anti-entropy: make this node's rows in the catalog match the agent's local state.

The pure function `plan` turns the differences into catalog writes. `AntiEntropy` calls `plan` in sync *rounds*. A round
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
import heapq
import random as _random
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import batched
from typing import TYPE_CHECKING, Any, NamedTuple

from rostra.agent.checks.check import CRITICAL, PASSING
from rostra.agent.cluster.access.tokens import Tokens
from rostra.agent.cluster.interface import Key, Row, Servers
from rostra.agent.definitions.fields import frozen
from rostra.agent.registration import own_node
from rostra.agent.registration.bounds import SERVERS_SERVICE, check_fields, in_commands, service_fields
from rostra.agent.registration.inventory import Index
from rostra.agent.registration.leader_report import LeaderReport
from rostra.runtime.clocks.ticks import next_tick
from rostra.runtime.concurrency.tasks import Tasks, finish_all, wait_at_most
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as _log
from rostra.runtime.observability.metrics import Histogram, Metrics
from rostra.server.state.discovery.catalog import (
    REPORTED,
    SERF_HEALTH,
    Deregister,
    NodeServices,
    Register,
    refusal_state,
)
from rostra.server.state.discovery.health import NodeChecks
from rostra.server.state.engine.normalize import is_worse
from rostra.server.state.engine.rows import CheckRow, NodeRow, ServiceRow, read_row
from rostra.wire.caller import Caller
from rostra.wire.conventions.refusals import OF_NODE_MAX, TEXT_CHARS_MAX
from rostra.wire.errors import Denied, RostraError
from rostra.wire.methods.mesh import REFUSALS_REPORT

if TYPE_CHECKING:
    from rostra.agent.cluster.caching.cache import Results
    from rostra.agent.cluster.caching.live import Live
    from rostra.agent.registration.local import LocalAgent
    from rostra.agent.registration.registered import LocalService

FULL_EVERY_S = 60.0
RETRY_S = 15.0
BEHIND_TELL_S = 10.0  # while there is no leader, the sync is retried every second
#: How long a caller waits for the catalog. Once the catalog is unreachable, all callers share this time.
SETTLE_WITHIN_S = 2.0
#: How long the watches may lag behind a write. If they lag longer, the catalog is read directly.
WATCH_LAG_S = 0.5
_AT_ONCE = 16  # concurrent writes
#: The last stage. It takes instances out of service, after those that replace them have been written.
_WITHDRAWAL = 3
#: The position of `create_index`, which `modify_index` follows, in each row type.
_INDEXES_AT: dict[type, int] = {row: row._fields.index("create_index") for row in (NodeRow, ServiceRow, CheckRow)}

_Row = NodeRow | ServiceRow | CheckRow
#: "node", "service" or "check", and the row's ID in lower case. The node's ID is "".
_RowKey = tuple[str, str]

log = _log.get("agent.sync")


@dataclass(frozen=True, slots=True)
class NodeIdentity:
    """The node's own data, as the agent registers it in the catalog."""

    name: str
    id: str
    address: str
    datacenter: str
    tagged_addresses: Mapping[str, str] = field(default_factory=dict)
    meta: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class NodeView:
    """The services and checks of one node, in the agent or in the catalog. `node` is None if it is not registered."""

    node: NodeRow | None
    services: Mapping[str, ServiceRow]
    checks: Mapping[str, CheckRow]

    @classmethod
    def of(cls, node_rows: Mapping[Key, Row], check_rows: Mapping[Key, Row]) -> NodeView:
        """Build a `NodeView` from the results of the queries `catalog.node` and `health.node`."""
        node = node_rows.get(("",))
        services = (read_row(ServiceRow, row) for key, row in node_rows.items() if key[0] == "s")
        checks = (read_row(CheckRow, row) for row in check_rows.values())
        return cls(
            read_row(NodeRow, node) if node is not None else None,
            {s.id: s for s in services},
            {c.id: c for c in checks},
        )

    def lists(self, service_id: str) -> bool:
        """Return whether this instance is present, in any letter case. "" stands for the node."""
        return service_id.lower() in self._folded_ids if service_id else self.node is not None

    @cached_property
    def _folded_ids(self) -> set[str]:
        return set(map(str.lower, self.services))


@dataclass(frozen=True, slots=True)
class Step:
    """One catalog write. `token_of` is the ID of the service whose token it needs, or "" for the agent's token."""

    command: Register | Deregister
    token_of: str = ""
    what: str = ""
    stage: int = 1  # the steps of one stage are written concurrently; later stages depend on them
    removed_checks: tuple[str, ...] = ()  # IDs, including those that go with a removed service

    @property
    def check_ids(self) -> tuple[str, ...]:
        """Return the IDs of the checks that the command writes or removes."""
        if isinstance(self.command, Register):
            return tuple(check["id"] for check in self.command.checks)
        return self.removed_checks


class Refusal(NamedTuple):
    """A refused write for an instance, or for the node if `step.token_of` is ""."""

    step: Step
    reason: str
    is_denied: bool  # by ACLs
    service_name: str = ""
    state: str = ""  # see `refusal_state`; "" if the catalog cannot be read


@dataclass(slots=True)
class Scope:
    """The IDs, in lower case, of the services and checks that one sync round compares with the catalog."""

    services: set[str] = field(default_factory=set)
    checks: set[str] = field(default_factory=set)

    def __len__(self) -> int:
        return len(self.services) + len(self.checks)

    def add(self, services: Iterable[str] = (), checks: Iterable[str] = ()) -> None:
        self.services.update(map(str.lower, services))
        self.checks.update(map(str.lower, checks))


def plan(
    identity: NodeIdentity,
    services: Mapping[str, ServiceRow],
    checks: Mapping[str, CheckRow],
    catalog: NodeView,
    *,
    is_server: bool = False,
    deferred: frozenset[str] = frozenset(),
) -> list[Step]:
    """Return the writes that make `catalog` match the local node, services and checks.

    A check whose ID is in `deferred` is not written if only its output differs.
    """
    services, checks = _of_each_id(services, checks)
    node_is_known = catalog.node is not None and _same_node(identity, catalog.node)
    due: dict[str, list[CheckRow]] = {}  # by service
    for check_id, row in checks.items():
        if not _same_check(row, catalog.checks.get(check_id), ignore_output=check_id in deferred):
            due.setdefault(row.service_id, []).append(row)
    steps: list[Step] = []
    if not node_is_known:
        steps.append(Step(_register(identity, False), what="node", stage=0))
    for service_id, service in services.items():
        commands = in_commands(due.get(service_id, ()))
        if not _same_service(service, catalog.services.get(service_id)):
            first = _register(identity, True, service, next(commands, ()))
            steps.append(Step(first, service_id, f"service {service_id}"))
        for some in commands:
            fails = any(is_worse(row.status, catalog.checks.get(row.id, row).status) for row in some)
            stage = _WITHDRAWAL if fails else 2
            steps.append(Step(_register(identity, True, None, some), service_id, f"checks of {service_id}", stage))
    for some in in_commands(due.get("", ())):
        steps.append(Step(_register(identity, True, None, some), "", "checks of the node"))
    return [*steps, *_removals(identity, services, checks, catalog, is_server)]


def _of_each_id(
    services: Mapping[str, ServiceRow], checks: Mapping[str, CheckRow]
) -> tuple[Mapping[str, ServiceRow], Mapping[str, CheckRow]]:
    """Among services or checks whose IDs differ only by case, keep the last, as the catalog does.

    Otherwise they would overwrite each other in the catalog at every sync.
    """
    last = {i.lower(): i for i in services}
    last_check = {i.lower(): i for i in checks}
    if len(last) < len(services):
        services = {i: services[i] for i in last.values()}
    if len(last_check) < len(checks):
        checks = {i: checks[i] for i in last_check.values()}
    respelled = {
        i: row._replace(service_id=last[row.service_id.lower()])
        for i, row in checks.items()
        if row.service_id not in services and row.service_id.lower() in last
    }
    return services, {**checks, **respelled} if respelled else checks


def tags_to_adopt(services: Mapping[str, ServiceRow], catalog: NodeView) -> dict[str, tuple[str, ...]]:
    """Return the catalog's tags for services with EnableTagOverride whose local tags differ."""
    return {
        service_id: catalog.services[service_id].tags
        for service_id, service in services.items()
        if service.enable_tag_override
        and service_id in catalog.services
        and tuple(catalog.services[service_id].tags) != service.tags
    }


def _removals(
    identity: NodeIdentity,
    services: Mapping[str, ServiceRow],
    checks: Mapping[str, CheckRow],
    catalog: NodeView,
    is_server: bool,
) -> Iterable[Step]:
    # A service whose local ID differs only by case is not removed: registering it updates the catalog's spelling.
    ids = {i.lower() for i in services}
    check_ids = {i.lower() for i in checks}
    gone: dict[str, list[str]] = {  # service ID -> its checks
        i: [] for i in catalog.services if i.lower() not in ids and not (is_server and i == SERVERS_SERVICE)
    }
    stray: list[CheckRow] = []
    for check_id, check in catalog.checks.items():
        is_ours = check_id != SERF_HEALTH and not (is_server and check.service_id == SERVERS_SERVICE)
        if check.service_id in gone:
            gone[check.service_id].append(check_id)
        elif is_ours and check_id.lower() not in check_ids:
            stray.append(check)
    names = {row.name for row in services.values()}
    for service_id, its_checks in gone.items():
        command = Deregister(identity.name, service_id=service_id)
        stage = _WITHDRAWAL if catalog.services[service_id].name in names else 1
        yield Step(command, service_id, f"service {service_id}", stage, tuple(its_checks))
    for check in stray:
        command = Deregister(identity.name, check_id=check.id)
        yield Step(command, check.service_id, f"check {check.id}", removed_checks=(check.id,))


def _register(
    identity: NodeIdentity, node_is_known: bool, service: ServiceRow | None = None, checks: tuple[CheckRow, ...] = ()
) -> Register:
    return Register(
        node=identity.name,
        address=identity.address,
        node_id=identity.id,
        datacenter=identity.datacenter,
        tagged_addresses=dict(identity.tagged_addresses),
        node_meta=dict(identity.meta),
        skip_node_update=node_is_known,
        service=service_fields(service) if service is not None else None,
        checks=tuple(check_fields(check) for check in checks),
    )


def _same_node(identity: NodeIdentity, row: NodeRow) -> bool:
    return (
        row.id == identity.id
        and row.address == identity.address
        and dict(row.tagged_addresses) == dict(identity.tagged_addresses)
        and dict(row.meta) == dict(identity.meta)
    )


def _same_service(ours: ServiceRow, theirs: ServiceRow | None) -> bool:
    return theirs is not None and _same_but_for_indexes(ours, theirs)


def _same_but_for_indexes(ours: tuple[object, ...], theirs: tuple[object, ...]) -> bool:
    ours = _without_indexes(ours)
    theirs = _without_indexes(theirs)
    return ours == theirs or bool(frozen(ours) == frozen(theirs))


def _without_indexes(row: tuple[object, ...]) -> tuple[object, ...]:
    at = _INDEXES_AT[type(row)]
    return tuple(row[:at] + row[at + 2 :])


def _same_check(ours: CheckRow, theirs: CheckRow | None, *, ignore_output: bool) -> bool:
    if theirs is None:
        return False
    if ignore_output and not theirs.output.endswith(REPORTED):
        theirs = theirs._replace(output=ours.output)
    return _without_indexes(ours) == _without_indexes(theirs)


class _Watches:
    """This node's services and checks in the catalog, kept up to date by one watch for each.

    After each update, `changed` is called with the keys of the changed rows. There are none if a watch is denied.
    """

    def __init__(self, services: Live[Any], checks: Live[Any], changed: Callable[[list[_RowKey]], None]) -> None:
        self._services = services
        self._checks = checks
        self._changed = changed
        self._service_ids: Index[str] = Index()  # by ID in lower case
        self._check_ids: Index[str] = Index()
        self._index(services.rows, checks.rows)
        self._removers = (
            services.on_change(lambda: self._index(services.changed_keys, ())),
            checks.on_change(lambda: self._index((), checks.changed_keys)),
        )

    def close(self) -> None:
        for remove in self._removers:
            remove()

    async def ready(self, timeout_s: float) -> bool:
        """Wait until both watches have a result, or one is denied. Return False on timeout."""
        try:
            return await self._services.ready(timeout_s) and await self._checks.ready(timeout_s)
        except Denied:
            return True

    @property
    def is_denied(self) -> bool:
        return self._services.refusal is not None or self._checks.refusal is not None

    def row(self, what: str, folded: str) -> _Row | None:
        """Return the row with this `_RowKey`, or None if the watches do not show one."""
        if self.is_denied:  # the rows are no longer updated
            return None
        if what == "service":
            for i in self._service_ids[folded]:
                return read_row(ServiceRow, self._services.rows["s", i])
        elif what == "check":
            for i in self._check_ids[folded]:
                return read_row(CheckRow, self._checks.rows[i])
        elif node := self._services.rows.get(("",)):
            return read_row(NodeRow, node)
        return None

    def picture(self, scope: Scope) -> NodeView:
        """Return the node, and the services and checks in `scope`."""
        if self.is_denied:  # the rows are no longer updated
            return NodeView(None, {}, {})
        node_rows = self._services.rows
        check_rows = self._checks.rows
        node = node_rows.get(("",))
        return NodeView(
            read_row(NodeRow, node) if node is not None else None,
            {i: read_row(ServiceRow, node_rows["s", i]) for one in scope.services for i in self._service_ids[one]},
            {i: read_row(CheckRow, check_rows[i]) for one in scope.checks for i in self._check_ids[one]},
        )

    def _index(self, node_keys: Iterable[Key], check_keys: Iterable[Key]) -> None:
        changed = []
        for key in node_keys:
            if key[0] == "s":
                i = key[1]
                (self._service_ids.add if key in self._services.rows else self._service_ids.discard)(i.lower(), i)
                changed.append(("service", i.lower()))
            else:
                changed.append(("node", ""))
        for i in map(str, check_keys):
            (self._check_ids.add if i in self._checks.rows else self._check_ids.discard)(i.lower(), i)
            changed.append(("check", i.lower()))
        self._changed([] if self.is_denied else changed)


class _Write(NamedTuple):
    """A row that the agent recently wrote to the catalog. `row` is None if the agent removed the row.

    The catalog watches may lag behind a write, so this record overrides their results during a grace period. `until` is
    the monotonic time at which the grace period expires.
    """

    id: str
    row: _Row | None
    until: float


class _Written:
    """The agent's recent catalog writes, which override the results of its catalog watches while those may lag
    behind.
    """

    def __init__(self) -> None:
        self._rows: dict[_RowKey, _Write] = {}
        self._due: list[tuple[float, _RowKey]] = []  # a heap; an entry is stale if its row has another time

    def covers(self, keys: Iterable[_RowKey]) -> bool:
        """Return whether recent writes override all these rows. `expire` then detects any foreign change of them."""
        return self._rows.keys() >= set(keys)

    def note(self, step: Step, ours: NodeView) -> None:
        """Record a successful write. `ours` holds the rows from which the command was built."""
        command = step.command
        if isinstance(command, Register):
            if not command.skip_node_update:
                node = NodeRow(
                    command.node,
                    command.node_id,
                    command.address,
                    command.datacenter,
                    command.tagged_addresses,
                    command.node_meta,
                )
                self._put("node", "", node, WATCH_LAG_S)
            if command.service is not None:
                self._put("service", command.service["id"], ours.services[command.service["id"]], WATCH_LAG_S)
        elif command.service_id:
            self._put("service", command.service_id, None, WATCH_LAG_S)
        for check_id in step.check_ids:
            self._put("check", check_id, ours.checks[check_id] if isinstance(command, Register) else None, WATCH_LAG_S)

    def _put(self, what: str, row_id: str, row: _Row | None, trusted_s: float) -> None:
        key = (what, row_id.lower())
        until = time.monotonic() + trusted_s
        before = self._rows.get(key)
        if before is not None and before.until >= until and row is not None:
            until = before.until  # hidden from the agent's token: the watches will not show this write either
        else:
            heapq.heappush(self._due, (until, key))
        self._rows[key] = _Write(row_id, row, until)

    def expire(self, watches: _Watches) -> bool:
        """Forget each recent write whose grace period has expired and that the catalog watches now show.

        Return False if a write's grace period has expired but the watches do not show the write. Either the watches
        lag, or somebody else changed the row. The caller must then read the catalog directly and pass the result to
        `confirm`.
        """
        now = time.monotonic()
        while self._due and self._due[0][0] <= now:
            until, key = self._due[0]
            if (write := self._rows.get(key)) is not None and write.until == until:
                if not _shows(watches.row(*key), write.row):
                    return False
                del self._rows[key]
            heapq.heappop(self._due)
        return True

    def laid_over(self, seen: NodeView, scope: Scope | None = None) -> NodeView:
        """Return the catalog rows `seen`, with the agent's recent writes applied. If `scope` is given, `seen`
        and the result have only its services and checks.
        """
        if scope is None:
            scope = Scope(*({i for its, i in self._rows if its == what} for what in ("service", "check")))

        def corrected(what: str, rows: Mapping[str, object], ids: set[str]) -> dict[str, Any]:
            found = {i: row for i, row in rows.items() if (what, i.lower()) not in self._rows}
            for folded in ids:
                if (write := self._rows.get((what, folded))) and write.row is not None:
                    found[write.id] = write.row
            return found

        node = self._rows.get(("node", ""))
        return NodeView(
            node.row if node is not None and isinstance(node.row, NodeRow) else seen.node,
            corrected("service", seen.services, scope.services),
            corrected("check", seen.checks, scope.checks),
        )

    def confirm(self, read: NodeView, hidden_s: float | None) -> None:
        """Compare the agent's recent writes with `read`, the rows that were just read directly from the catalog.

        A write that appears in `read` gets a new grace period. The other writes are forgotten.

        Pass `hidden_s` if ACLs may have hidden rows from `read`. A written row that is missing from `read` is then
        assumed to exist for `hidden_s` more seconds.
        """
        rows = self._rows
        self._rows = {}
        self._due = []
        shown = _by_folded_id(read)
        for (what, folded), (row_id, row, _) in rows.items():
            if _shows(shown.get((what, folded)), row):
                self._put(what, row_id, row, WATCH_LAG_S)
            elif hidden_s is not None and (what, folded) not in shown:
                self._put(what, row_id, row, hidden_s)

    def remember(self, rows: NodeView, visible: NodeView, for_s: float) -> None:
        """Treat those of `rows` that are not `visible` to the watches like recent writes, for `for_s` seconds."""
        shown = _by_folded_id(visible)
        for key, row in _by_folded_id(rows).items():
            if key not in shown:
                self._put(key[0], "" if isinstance(row, NodeRow) else row.id, row, for_s)

    def due_at(self) -> float | None:
        """Return the monotonic time at which `expire` should be called next."""
        return self._due[0][0] if self._due else None


def _by_folded_id(picture: NodeView) -> dict[_RowKey, _Row]:
    """Index a node's rows by type ("node", "service" or "check") and lower-case ID.

    `_Written` uses the same keys, because a catalog write replaces any row whose ID differs only by case.
    """
    rows: dict[_RowKey, _Row] = {("node", ""): picture.node} if picture.node is not None else {}
    rows |= {("service", i.lower()): row for i, row in picture.services.items()}
    return rows | {("check", i.lower()): row for i, row in picture.checks.items()}


def _shows(there: _Row | None, row: _Row | None) -> bool:
    if row is None or there is None:
        return row is there
    return _same_but_for_indexes(row, there)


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
        self._written = _Written()
        #: While a round writes: the rows that the watches report. A report can arrive before the result of its write.
        self._reported: set[_RowKey] | None = None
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

    def _catalog_changed(self, keys: Collection[_RowKey]) -> None:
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
            with closing(_Watches(services, checks, self._catalog_changed)) as watches:
                await self._run_with(token, watches)

    async def _run_with(self, token: str, watches: _Watches) -> None:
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

    async def _wait_for_work(self, watches: _Watches) -> None:
        """Wait until a round is needed. Meanwhile, forget the recent writes that the watches confirm."""
        while True:
            due = [at for at in (self._written.due_at(), self._retry_at) if at is not None]
            is_woken = await wait_at_most(min(due) - time.monotonic() if due else None, self._wake.wait())
            if is_woken or self._is_retry_due() or not self._written.expire(watches):
                return

    def _is_retry_due(self) -> bool:
        return self._retry_at is not None and self._retry_at <= time.monotonic()

    async def _round(self, watches: _Watches) -> None:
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

    def _complete(self, scope: Scope, watches: _Watches) -> NodeView:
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
        hidden_s = WATCH_LAG_S if is_full else self.full_every_s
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
