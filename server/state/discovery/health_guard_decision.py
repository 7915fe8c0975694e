"""Decide whether an instance that just failed a check is shown as failing, or is *held*: still shown as passing.

The health guard is off until an operator enables it. It then holds instances when too many instances of one service
fail within a time window. Each failure is recorded as a `LossRow`. The row has an index but no timestamp, because the
leader decides by its own clock when the failure expires.

Only queries for service instances show a held instance as passing. The stored checks keep their true status, so a
critical check still ends sessions. A lookup by tag gets a held instance only if too many of the instances with that tag
have failed. The decision records those tags, and the agents apply them (`agent/views/tag_holds.py`).

`catalog.py` calls this module on each change of a check or an instance. `health.py` uses it to build query results. The
tables are in `health_guard.py`.
"""

from collections import Counter
from collections.abc import Iterable
from hashlib import blake2b
from typing import Annotated, NamedTuple

from rostra.server.state import replay_rules
from rostra.server.state.discovery.event import EVENT_SIZE_MAX, EventRow, add_event, order_of
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.resource import Pair
from rostra.server.state.engine.rows import ANY_TAGS, GUARDED, GUARDED_TAGS, CheckRow, ServiceRow, is_maintenance
from rostra.server.state.engine.transaction import Tables, Tx
from rostra.wire.feature_level import Since

EVENT_NAME = "rostra:guard"
#: The guard's maximum share of the stored events, so that a large outage does not evict the users' events.
EVENTS_MAX = 16


class GuardRow(NamedTuple):
    """The health guard's settings.

    Within `window_ms`, a service may lose `percent` of its instances or `at_least` instances, whichever is more.
    """

    percent: int = 50
    at_least: int = 3
    window_ms: int = 10_000
    modify_index: int = 0

    def allows(self, instances: int) -> int:
        return max(self.at_least, instances * self.percent // 100)


class LossRow(NamedTuple):
    """The health guard's record of an instance that failed recently. `modify_index` is the index of the failure.

    `is_held` means that the guard still shows the instance as passing, because too many instances of its service have
    failed. When the guard's time window has elapsed, the instance is shown as failing and `modify_index` is reset. The
    failure then counts against the service's limit for another window.
    """

    node: str
    service_id: str
    service: str  # in lower case
    is_held: bool = False
    modify_index: int = 0
    tags: Annotated[tuple[str, ...], Since(11)] = ()  # `folded_tags` of the instance when it failed
    held_for: Annotated[tuple[str, ...], Since(11)] = ()  # see `_held_for`


_ON = GuardRow()
_OFF = GuardRow(percent=100)


def settings_of(tables: Lookups) -> GuardRow:
    """Return the settings that an operator has stored, or else the defaults of the cluster's feature level."""
    return tables.guard.get("") or (_OFF if tables.level >= replay_rules.GUARD_OFF_BY_DEFAULT else _ON)


def check_changed(tx: Tx, old: CheckRow | None, new: CheckRow | None) -> None:
    """Update the health guard's record of failed instances after a check changed from `old` to `new`.

    The caller must invalidate the queries for the affected instances.
    """
    tables = tx.tables
    if old is not None and new is not None and _has_failed(old, new):
        if tables.level >= replay_rules.GUARD_LOSSES:
            _lose(tx, [key for key in paced(tables.checked_by(new)) if tables.ailments_of(key) == 1])
    elif tables.losses.rows:
        for check in filter(None, (old, new)):
            fails = check is new and check.status != "passing"
            is_meant = fails and is_maintenance(check.id)
            is_added = fails and old is None
            for key in paced(tables.checked_by(check)):
                if is_meant or (is_added and key in tables.held) or not tables.ailments_of(key):
                    forget_loss(tx, key)


def forget_loss(tx: Tx, key: Pair) -> None:
    """Forget the recorded failure of an instance that passes again or was removed on purpose."""
    loss = tx.delete(tx.tables.losses, key)
    if loss is not None and loss.is_held:
        tx.invalidate("table:guard", key)


def folded_tags(service: ServiceRow) -> tuple[str, ...]:
    return tuple(sorted({tag.lower() for tag in service.tags}))


def as_last_good(checks: tuple[CheckRow, ...], service: ServiceRow, loss: LossRow) -> tuple[CheckRow, ...]:
    """Return a failed instance's checks with the status "passing", so that the health guard can hide the failure.

    The status itself must change, because many clients filter by `Status` themselves. Each changed check keeps its true
    status in its definition, under the key `GUARDED`. An instance whose tags have changed since is held for no tag.
    """
    marks = {GUARDED_TAGS: loss.held_for} if loss.held_for and loss.tags == folded_tags(service) else {}
    return tuple(
        check
        if check.status == "passing"
        else check._replace(status="passing", definition={**check.definition, GUARDED: check.status, **marks})
        for check in checks
    )


def _has_failed(old: CheckRow, new: CheckRow) -> bool:
    """Return True if the check has just failed. A check that is registered as failing does not count."""
    return old.status == "passing" != new.status and old.service_id == new.service_id and not is_maintenance(new.id)


def _lose(tx: Tx, keys: Iterable[Pair]) -> None:
    tables = tx.tables
    settings = settings_of(tables)
    by_service: dict[str, list[Pair]] = {}
    for key in paced(keys):
        forget_loss(tx, key)  # a passing instance has a loss only after a restore
        by_service.setdefault(tables.services.rows[key].name.lower(), []).append(key)
    tripped = []
    for name, failed in paced(by_service.items()):
        registered = len(tables.instances_of[name])
        if settings.allows(registered) >= registered:
            continue  # all instances may fail, so no loss needs to be tracked
        out = tables.lost[name, False]
        held = tables.lost[name, True]
        # The percentage is of the instances that served within the window: long-dead ones do not raise the limit.
        passing = registered - len(tables.down.get(name, ()))
        allowed = settings.allows(passing + out + held + len(failed))
        knows_tags = tables.level >= replay_rules.GUARD_TAGS
        tags_of = {key: folded_tags(tables.services.rows[key]) if knows_tags else () for key in paced(failed)}
        unrecorded = Counter(tag for tags in paced(tags_of.values()) for tag in tags)
        for number, (key, tags) in enumerate(tags_of.items(), out + 1):
            held_for = _held_for(tables, name, tags, allowed, unrecorded) if knows_tags and number > allowed else ()
            tx.put(tables.losses, key, LossRow(*key, name, number > allowed, tx.index, tags, held_for))
            unrecorded.subtract(tags)
            if number > allowed:
                tx.invalidate("table:guard", key)
        if not held and tables.lost[name, True]:
            tripped.append(name)
    if tripped:
        _announce(tx, tripped)


def _held_for(
    tables: Tables, name: str, tags: tuple[str, ...], allowed: int, unrecorded: Counter[str]
) -> tuple[str, ...]:
    """Return those of a held instance's tags among whose instances the guard's limit is exceeded too.

    The result is ANY_TAGS if the losses with exactly these tags exceed `allowed`, the limit of the whole service. Any
    condition on tags that selects the instance then selects all of those losses. `unrecorded` counts the tags of the
    instances that this command has failed and not yet recorded.
    """
    if tables.lost_by_tags[name, tags] >= allowed:
        return (ANY_TAGS,)
    settings = settings_of(tables)
    found = []
    for tag in tags:
        lost = tables.lost_by_tags[name, tag]
        if lost >= settings.allows(tables.passing_by_tag[name, tag] + lost + unrecorded[tag]):
            found.append(tag)
    return tuple(found)


def _announce(tx: Tx, names: list[str]) -> None:
    """Fire a user event that lists the services whose failed instances the guard has begun to show as passing.

    One command fires at most one event. Its payload has one service name per line, as many as fit.
    """
    tables = tx.tables
    tx.put(tables.guard_trips, "", tables.guard_trips.get("", 0) + len(names))
    ours = sorted(key for key, row in tables.events.rows.items() if row.name == EVENT_NAME)
    earlier = tables.events.get(order_of(tx.index))
    if earlier is None and len(ours) >= EVENTS_MAX:
        tx.delete(tables.events, ours[0])
        tx.invalidate("table:events", ours[0])
    payload = (earlier.payload if earlier else b"") + "".join(f"{name}\n" for name in names).encode()
    payload = payload[: payload.rfind(b"\n", 0, EVENT_SIZE_MAX - len(EVENT_NAME)) + 1]
    digits = blake2b(f"{tx.cluster_id} {tx.index}".encode(), digest_size=16).hexdigest()
    event_id = "-".join(digits[a:b] for a, b in ((0, 8), (8, 12), (12, 16), (16, 20), (20, 32)))
    add_event(tx, EventRow(event_id, EVENT_NAME, payload, create_index=tx.index))
