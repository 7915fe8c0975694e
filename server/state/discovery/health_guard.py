"""The settings, tables and commands of the health guard, which limits how fast a service can lose instances.

A *loss* is an instance that failed within the current time window. If a service has too many losses, the guard *holds*
further failing instances: queries still show them as passing. `health_guard_decision.py` decides which instances are
held. The leader expires losses older than the window (`server/leader/health_guard.py`), and an operator can release
held instances earlier. The tables keep counters per service, so that the cost of a decision does not grow with the
number of instances.
"""

from collections import Counter
from itertools import chain
from typing import Any, ClassVar

from msgspec import Struct
from sortedcontainers import SortedList, SortedSet

from rostra.acl.authorizer import Authorizer
from rostra.server.state.discovery.catalog import invalidate_instance
from rostra.server.state.discovery.health_guard_decision import GuardRow, LossRow, settings_of
from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.resource import Pair, Resource, Table
from rostra.server.state.engine.rows import CheckRow, ServiceRow
from rostra.server.state.engine.transaction import OperatorCommand, OperatorQuery, ServerCommand, Tx, View
from rostra.wire.errors import BadRequest

WINDOW_MS_MIN = 1000
WINDOW_MS_MAX = 3_600_000
AT_LEAST_MAX = 1_000_000
#: Losses are released in groups of this size, the last group first. The checksum depends on this order.
_GROUP_SIZE = 96
SETTINGS_KEY = ("",)
#: A folded service name, with one folded tag or with all of `LossRow.tags`.
_Group = tuple[str, str | tuple[str, ...]]


class SetGuard(Struct, OperatorCommand, frozen=True):
    """Change the health guard's settings. A field that is None keeps its current value.

    Failed instances that the guard already shows as passing remain so until the newly configured time window has
    elapsed.
    """

    kind: ClassVar[str] = "guard.set"
    percent: int | None = None
    at_least: int | None = None
    window_ms: int | None = None

    def problems(self) -> list[str]:
        """Return the errors in these settings that do not depend on the current ones."""
        found = []
        if self.at_least is not None and self.at_least < 1:
            found.append(
                f"with at least {self.at_least}, the guard could never let a service's only instance out when it fails:"
                " take 1 or more"
            )
        if self.at_least is not None and self.at_least > AT_LEAST_MAX:
            found.append(f"at least {self.at_least} is more than {AT_LEAST_MAX}: 100 percent switch the guard off")
        if self.percent is not None and not 0 <= self.percent <= 100:
            found.append(f"{self.percent} percent are no share: take 0 to 100, of which 100 switches the guard off")
        if self.window_ms is not None and not WINDOW_MS_MIN <= self.window_ms <= WINDOW_MS_MAX:
            found.append("the window is how long failed instances may stay in answers: take 1s to 1h")
        return found

    def apply(self, tx: Tx) -> bool:
        for problem in self.problems():
            raise BadRequest(problem)
        old = settings_of(tx.tables)
        given = (self.percent, self.at_least, self.window_ms)
        values = tuple(was if value is None else value for value, was in zip(given, old))
        if values != old[:3]:
            tx.put(tx.tables.guard, "", GuardRow._make((*values, tx.index)))
            tx.invalidate("table:guard", SETTINGS_KEY)
        return True


class ReleaseGuard(Struct, OperatorCommand, frozen=True):
    """Show the true status of the failed instances that the health guard still shows as passing.

    This also forgets the recent failures, so they no longer count against the guard's limit. `service` restricts the
    command to one service and its sidecars; "" means all services.
    """

    kind: ClassVar[str] = "guard.release"
    service: str = ""

    def apply(self, tx: Tx) -> int:
        """Return the number of released instances."""
        tables = tx.tables
        name = self.service.lower()
        keys = SortedSet()
        meant = chain(tables.instances_of.get(name, ()), tables.meshed_for.get(name, ()))
        for key in paced(meant if name else tables.losses.rows):
            if key in tables.losses.rows:
                keys.add(key)
        held = 0
        for end in range(len(keys), 0, -_GROUP_SIZE):
            for key in keys[max(0, end - _GROUP_SIZE) : end]:
                loss = tx.delete(tables.losses, key)
                if loss is not None and loss.is_held:
                    held += 1
                    _show_truth(tx, key)
        return held


class AgeLosses(Struct, ServerCommand, frozen=True):
    """Expire the instance failures that the health guard recorded at or before the index `through`.

    The guard limits how many instances of a service may be shown as failing within a time window, and shows the excess
    as passing. Such an excess instance is now shown as failing, and counts against the limit for another window. All
    other expired failures stop counting against the limit.
    """

    kind: ClassVar[str] = "guard.age"
    through: int

    def apply(self, tx: Tx) -> None:
        tables = tx.tables
        through = min(self.through, tx.index - 1)
        while tables.losses_by_age and tables.losses_by_age[0][0] <= through:
            key = tables.losses_by_age[0][1]
            loss = tables.losses.rows[key]
            if loss.is_held:
                tx.put(tables.losses, key, loss._replace(is_held=False, held_for=(), modify_index=tx.index))
                _show_truth(tx, key)
            else:
                tx.delete(tables.losses, key)


def _show_truth(tx: Tx, key: Pair) -> None:
    tx.invalidate("table:guard", key)
    if (service := tx.tables.services.get(key)) is not None:
        invalidate_instance(tx, service)


class GuardState(Struct, OperatorQuery, frozen=True):
    """Query the health guard's settings, and the failed instances that it shows as passing.

    The result is {("",): GuardRow, (node, service id): LossRow}.
    """

    kind: ClassVar[str] = "guard.state"

    def keys(self, view: View) -> list[tuple[str, ...]]:
        view.reads("table:guard")
        view.reads("table:cluster")  # the default settings depend on the feature level
        return [SETTINGS_KEY, *sorted(view.tables.held)]

    def row(self, view: View, key: Any) -> GuardRow | LossRow | None:
        tables = view.tables
        if key == SETTINGS_KEY:
            return settings_of(tables)
        return tables.losses.rows[key] if key in tables.held else None

    def visible(self, can: Authorizer, key: object, row: GuardRow | LossRow) -> bool:
        return isinstance(row, GuardRow) or (can.service_read(row.service) and can.node_read(row.node))


class GuardResource(Resource, commands=(SetGuard, ReleaseGuard, AgeLosses), queries=(GuardState,)):
    """The health guard's tables.

    They hook into changes of the service and check tables, so this resource must be declared after those.
    """

    checks: Table[Pair, CheckRow]
    services: Table[Pair, ServiceRow]
    services_on: dict[str, list[str]]

    def declare(self) -> None:
        self._ailments: Counter[Pair] = Counter()  # (node, service id or "") -> number of non-passing checks
        self.down: dict[str, set[Pair]] = {}  # folded service name -> its instances with such a check
        self.lost: Counter[tuple[str, bool]] = Counter()  # (folded service name, is held) -> number of losses
        self.passing_by_tag: Counter[Pair] = Counter()  # (folded service name, folded tag) -> instances not in `down`
        self.lost_by_tags: Counter[_Group] = Counter()
        self.held: set[Pair] = set()
        self.losses_by_age: SortedList = SortedList()  # (index, key)
        self.guard: Table[str, GuardRow] = Table("guard", GuardRow, key=lambda _: "", part="operator")
        self.losses: Table[Pair, LossRow] = Table(
            "losses", LossRow, self._loss_changed, key=lambda row: (row.node, row.service_id)
        )
        self.guard_trips: Table[str, int] = Table("guard-trips", stays=True)  # one row: how often a hold began
        self.checks.observe(self._count_ailments)
        self.services.observe(self._file_instance)

    def checked_by(self, check: CheckRow) -> list[Pair]:
        """Return the instances whose health includes this check."""
        if check.service_id:
            return [key] if (key := (check.node, check.service_id)) in self.services.rows else []
        return [(check.node, service_id) for service_id in paced(self.services_on.get(check.node, ()))]

    def ailments_of(self, key: Pair) -> int:
        """Return the number of non-passing checks of an instance and its node."""
        return self._ailments.get(key, 0) + self._ailments.get((key[0], ""), 0)

    def _count_ailments(self, key: Pair, old: CheckRow | None, new: CheckRow | None) -> None:
        for check, step in ((new, 1), (old, -1)):
            if check is not None and check.status != "passing":
                left = _count(self._ailments, (check.node, check.service_id), step)
                if not left or left == step:  # the count has just dropped to 0 or risen from 0
                    for each in paced(self.checked_by(check)):
                        self._set_down(each, self.services.rows[each], is_down=self.ailments_of(each) > 0)

    def _file_instance(self, key: Pair, old: ServiceRow | None, new: ServiceRow | None) -> None:
        if old is None or new is None or old.tags != new.tags or old.name != new.name:
            for service, step in ((old, -1), (new, 1)):
                if service is not None and service.tags:
                    self._count_passing(service, step)
        if self.ailments_of(key):
            if old is not None:
                self._set_down(key, old, is_down=False)
            if new is not None:
                self._set_down(key, new, is_down=True)

    def _set_down(self, key: Pair, service: ServiceRow, *, is_down: bool) -> None:
        """Record whether an instance is down, and update the counts of passing instances by tag."""
        name = service.name.lower()
        if service.tags and is_down != (key in self.down.get(name, ())):
            self._count_passing(service, -1 if is_down else 1)
        if is_down:
            self.down.setdefault(name, set()).add(key)
        elif name in self.down:
            self.down[name].discard(key)
            if not self.down[name]:
                del self.down[name]

    def _count_passing(self, service: ServiceRow, step: int) -> None:
        name = service.name.lower()
        for tag in {*map(str.lower, service.tags)}:
            _count(self.passing_by_tag, (name, tag), step)

    def _loss_changed(self, key: Pair, old: LossRow | None, new: LossRow | None) -> None:
        for loss, step in ((old, -1), (new, 1)):
            if loss is not None:
                groups: list[_Group] = [(loss.service, tag) for tag in loss.tags]
                groups.append((loss.service, loss.tags))
                for group in groups:
                    _count(self.lost_by_tags, group, step)
        if old is not None:
            _count(self.lost, (old.service, old.is_held), -1)
            self.losses_by_age.remove((old.modify_index, key))
            self.held.discard(key)
        if new is not None:
            _count(self.lost, (new.service, new.is_held), 1)
            self.losses_by_age.add((new.modify_index, key))
            if new.is_held:
                self.held.add(key)


def _count[K](counts: Counter[K], name: K, step: int) -> int:
    left = counts[name] = counts[name] + step
    if not left:
        del counts[name]
    return left
