"""Track this node's rows in the catalog, from watches and from the recent writes that the watches may not show yet."""

import heapq
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from rostra.agent.cluster.interface import Key
from rostra.agent.registration.inventory import Index
from rostra.agent.registration.sync_plan import NodeView, Step, same_but_for_indexes
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.engine.rows import CheckRow, NodeRow, ServiceRow, read_row
from rostra.wire.errors import Denied

if TYPE_CHECKING:
    from rostra.agent.cluster.caching.live import Live


#: How long the watches may lag behind a write. If they lag longer, the catalog is read directly.
WATCH_LAG_S = 0.5
_Row = NodeRow | ServiceRow | CheckRow
#: "node", "service" or "check", and the row's ID in lower case. The node's ID is "".
RowKey = tuple[str, str]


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


class CatalogWatches:
    """This node's services and checks in the catalog, kept up to date by one watch for each.

    After each update, `changed` is called with the keys of the changed rows. There are none if a watch is denied.
    """

    def __init__(self, services: Live[Any], checks: Live[Any], changed: Callable[[list[RowKey]], None]) -> None:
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
        """Return the row with this `RowKey`, or None if the watches do not show one."""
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


class RecentWrites:
    """The agent's recent catalog writes, which override the results of its catalog watches while those may lag
    behind.
    """

    def __init__(self) -> None:
        self._rows: dict[RowKey, _Write] = {}
        self._due: list[tuple[float, RowKey]] = []  # a heap; an entry is stale if its row has another time

    def covers(self, keys: Iterable[RowKey]) -> bool:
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

    def expire(self, watches: CatalogWatches) -> bool:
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


def _by_folded_id(picture: NodeView) -> dict[RowKey, _Row]:
    """Index a node's rows by type ("node", "service" or "check") and lower-case ID.

    `RecentWrites` uses the same keys, because a catalog write replaces any row whose ID differs only by case.
    """
    rows: dict[RowKey, _Row] = {("node", ""): picture.node} if picture.node is not None else {}
    rows |= {("service", i.lower()): row for i, row in picture.services.items()}
    return rows | {("check", i.lower()): row for i, row in picture.checks.items()}


def _shows(there: _Row | None, row: _Row | None) -> bool:
    if row is None or there is None:
        return row is there
    return same_but_for_indexes(row, there)
