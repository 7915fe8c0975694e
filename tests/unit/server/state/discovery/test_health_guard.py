"""The health guard in the state, with the leader's clock given."""

import random
from typing import Any

import pytest

from rostra.server.leader.health_guard import LOOK_EVERY_S, Ages
from rostra.server.state.discovery.catalog import Deregister, Register
from rostra.server.state.discovery.event import Events, FireEvent
from rostra.server.state.discovery.health import Checks, ConnectInstances, ServiceInstances
from rostra.server.state.discovery.health_guard import AgeLosses, GuardState, ReleaseGuard, SetGuard
from rostra.server.state.key_value.session import CreateSession, Sessions
from rostra.server.state.key_value.txn import transact
from rostra.server.state.membership.cluster import RaiseLevel
from rostra.wire.errors import BadRequest
from rostra.wire.feature_level import LEVEL
from tests.support.entries import apply
from tests.support.state.health_guard import GUARD_ON, do, instance, outage, report
from tests.support.state.log import Log

WEB = ServiceInstances("web")


@pytest.fixture
def log(log: Log) -> Log:
    log.do(GUARD_ON)
    return log


def served(log: Log, query: Any = WEB) -> set[int]:
    return {int(key[0][1:]) for key, row in log.ask(query).items() if all(c.status == "passing" for c in row[2])}


@pytest.mark.parametrize(("instances", "left"), [(1, 0), (3, 0), (4, 1), (6, 3), (7, 4), (10, 5)])
def test_a_service_loses_half_of_its_instances_and_at_least_three(log: Log, instances: int, left: int) -> None:
    outage(log, instances, instances)
    assert served(log) == served(log, ConnectInstances("web")) == set(range(instances - left, instances))
    assert bool(log.store.tables.losses.rows) == bool(left)  # small services cost no further entry


def test_long_dead_instances_do_not_raise_the_limit(log: Log) -> None:
    outage(log, 20, 10)
    log.do(AgeLosses(log.store.index))
    assert not log.last.invalidated
    do(log, map(report, range(10, 20)))
    assert served(log) == set(range(15, 20))


def test_held_instances_check_keeps_its_status_and_ends_sessions(log: Log) -> None:
    outage(log, 4, 3)
    log.do(CreateSession("s", "n3", node_checks=("up",)))
    log.do(report(3, check="up", of=""))
    assert served(log) == {3}
    assert log.ask(Checks())["n3", "up"].status == "critical"
    assert log.ask(Sessions()) == {}


@pytest.mark.parametrize(
    "command",
    [
        report(3, check="_node_maintenance", of=""),
        report(3, check="_service_maintenance:i"),
        Deregister("n3"),
        Deregister("n3", service_id="i"),
        Register("n3", "10.0.0.1", service={"id": "i", "name": "other"}),
    ],
)
@pytest.mark.parametrize("failing", [3, 4])
def test_deliberate_removal_takes_effect_at_once(log: Log, command: Any, failing: int) -> None:
    outage(log, 4, failing)
    log.do(command)
    assert served(log) == set()
    assert log.store.tables.held == set()


def test_check_registered_as_failing_ends_a_hold_without_raising_the_limit(log: Log) -> None:
    outage(log, 6, 5)
    do(log, [report(0, check="new"), report(3, check="new"), report(5)])
    assert served(log) == {4, 5}


def test_releasing_a_service_releases_its_sidecars(log: Log) -> None:
    sidecar = {"id": "p", "name": "side", "kind": "connect-proxy", "port": 1}
    sidecar["proxy"] = {"destination_service_name": "Web"}
    do(log, [Register(f"n{n}", "10.0.0.1", service=sidecar) for n in range(4)])
    do(log, [instance(n, name, name) for n in range(4) for name in ("web", "db")])
    do(log, [report(n, check="up", of="") for n in range(4)])
    assert log.do(ReleaseGuard("web")) == 2
    assert served(log, ConnectInstances("web")) == set()
    assert log.store.tables.held == {("n3", "db")}


def test_nothing_is_held_at_the_first_feature_level(early_log: Log) -> None:
    outage(early_log, 12, 8)
    assert served(early_log) == {8, 9, 10, 11}
    assert early_log.store.tables.losses.rows == {}
    do(early_log, [RaiseLevel(3), *map(report, range(8, 12))])
    assert served(early_log) == {11}


@pytest.mark.parametrize(
    ("level", "chosen", "left"),
    [
        (11, (), 2),  # as servers of that level decide
        (LEVEL, (), 0),
        (LEVEL, (SetGuard(percent=100),), 0),
        (LEVEL, (SetGuard(percent=30),), 2),
        (LEVEL, (SetGuard(window_ms=30_000),), 2),
    ],
)
def test_upgraded_cluster_has_the_guard_only_if_it_was_configured(
    early_log: Log, level: int, chosen: tuple[SetGuard, ...], left: int
) -> None:
    do(early_log, [RaiseLevel(11), *chosen, RaiseLevel(level)])
    outage(early_log, 5, 5)
    assert len(served(early_log)) == left


def test_hold_from_before_the_upgrade_expires(early_log: Log) -> None:
    early_log.do(RaiseLevel(11))
    outage(early_log, 5, 5)
    early_log.do(RaiseLevel(LEVEL))
    ages = Ages()
    assert ages.due(early_log.store.tables, 0.0) is None
    early_log.do(ages.due(early_log.store.tables, 10.0))
    assert served(early_log) == set()


@pytest.mark.parametrize("end", [ReleaseGuard("WEB"), ReleaseGuard(), AgeLosses(1 << 40)])
def test_one_command_ends_a_large_hold_in_parts(log: Log, end: Any) -> None:
    outage(log, 250, 250)
    assert log.do(ReleaseGuard("other")) == 0
    assert log.do(end) == (125 if isinstance(end, ReleaseGuard) else None)
    assert served(log) == set()
    assert list(log.ask(GuardState())) == [("",)]


def test_guard_events_are_batched_and_limited(log: Log) -> None:
    log.do(FireEvent("id", "deploy"))
    do(log, [instance(n, name, name) for n in range(5) for name in ("a", "b")])
    for _ in range(20):
        for status in ("passing", "critical"):
            log.do(transact([report(n, status, name, name) for name in ("a", "b") for n in range(5)]))
    first, *ours = log.ask(Events()).values()
    assert first.name == "deploy"
    assert [(one.name, one.payload) for one in ours] == 16 * [("rostra:guard", b"a\nb\n")]
    assert len({one.id for one in ours}) == 16
    assert log.store.tables.guard_trips.rows == {"": 40}


@pytest.mark.parametrize(
    ("command", "said"),
    [
        (SetGuard(0, 0), "could never let"),
        (SetGuard(101), "0 to 100"),
        (SetGuard(at_least=1 << 40), "100 percent"),
        (SetGuard(window_ms=0), "1s to 1h"),
        (SetGuard(window_ms=86_400_000), "1s to 1h"),
    ],
)
def test_settings_that_make_no_sense_are_refused(log: Log, command: SetGuard, said: str) -> None:
    with pytest.raises(BadRequest, match=said):
        log.do(command)


def test_losses_of_a_restored_state_end_at_once(log: Log) -> None:
    outage(log, 4, 4)
    log.store.tables.replaced.put("", log.store.index + 1)
    log.do(Ages().due(log.store.tables, 0.0))
    assert served(log) == set()


# -- random histories --------------------------------------------------------------------------------------------------

NODES = 8


def drawn(chance: random.Random, is_outage: bool) -> tuple[Any, bool]:
    """A command, and whether it only reports health."""
    n = chance.randrange(NODES)
    of = chance.choice(("i", "i", "j", ""))
    if chance.random() < 0.8:
        is_bad = chance.random() < (0.9 if is_outage else 0.1)
        return report(n, chance.choice(("critical", "warning")) if is_bad else "passing", of or "up", of), True
    maintenance = f"_service_maintenance:{of}" if of else "_node_maintenance"
    others = (
        *3 * [instance(n, service_id=of or "i"), Deregister(f"n{n}", check_id=maintenance)],
        report(n, check=maintenance, of=of),
        Deregister(f"n{n}", service_id=of),
        Deregister(f"n{n}", check_id=of),
        Register(f"n{n}", "10.0.0.1", service={"id": chance.choice("iI"), "name": chance.choice(("WEB", "db"))}),
        transact([report(n), report(n, "no status")]),  # it is undone
    )
    return (ReleaseGuard("web") if chance.random() < 0.03 else chance.choice(others)), False


class Watcher:
    """Judges by answers alone, and keeps its rows by touches as a watch does."""

    def __init__(self, log: Log, percent: int, at_least: int, window_s: float) -> None:
        self.log = log
        self.percent = percent
        self.at_least = at_least
        self.window_s = window_s
        self.rows = log.ask(WEB)
        self.served, self.well = self._look()
        self.taken: dict[Any, float] = {}  # out by health alone, and when
        self.stale: dict[Any, float] = {}  # served though it fails, and since when
        self.holds = 0

    def _look(self) -> tuple[set[Any], set[Any]]:
        ailing = [check for check in self.log.ask(Checks()).values() if check.status != "passing"]
        bad = {(check.node, check.service_id) for check in ailing}
        meant = {(check.node, check.service_id) for check in ailing if "maintenance" in check.id}
        served = {key for key, row in self.rows.items() if all(check.status == "passing" for check in row[2])}
        assert not [key for key in served if {key, (key[0], "")} & meant], "maintenance is exempt"
        self.exempt = {key for key in self.rows if {key, (key[0], "")} & meant}
        return served, {key for key in self.rows if not {key, (key[0], "")} & bad}

    def after(self, command: Any, now: float, *, is_health: bool) -> None:
        log = self.log
        checks = set(self.log.store.tables.checks.rows)
        for watch_key, key in log.apply(command).invalidated:
            if watch_key == "service:web":
                self.rows[key] = WEB.row(log.store.view(), key)  # type: ignore[arg-type]
        self.rows = {key: row for key, row in self.rows.items() if row is not None}
        assert self.rows == log.ask(WEB)
        before = self.served
        self.served, self.well = self._look()
        assert self.well <= self.served
        assert self.served - self.well <= before, "the guard brings nobody back"
        assert self.served - self.well == {key for key in log.ask(GuardState()) if key in self.rows}
        assert log.store.tables.down.get("web", set()) == self.rows.keys() - self.well
        gone = before - self.served
        self.taken = {
            key: at
            for key, at in self.taken.items()
            if now - at < self.window_s and key in self.rows and key not in self.well | self.exempt
        }
        if isinstance(command, ReleaseGuard):
            assert self.served == self.well
            self.taken.clear()
        elif isinstance(command, AgeLosses):
            assert all(now - self.stale[key] >= self.window_s for key in gone), "no hold ends early"
        elif is_health and gone and checks == set(log.store.tables.checks.rows):
            self._judge_floor(gone, len(before), now)
        self.holds += len(self.served - self.well - self.stale.keys())
        self.stale = {key: self.stale.get(key, now) for key in self.served - self.well}

    def _judge_floor(self, gone: set[Any], served: int, now: float) -> None:
        # The servers may count a loss a little longer, and count those whose hold is over: that only raises the floor.
        instances = served + len(self.taken)
        if len(self.rows) > self.at_least:  # a smaller service is not guarded
            self.taken |= dict.fromkeys(gone, now)
            assert len(self.taken) <= max(self.at_least, instances * self.percent // 100), "below the floor"


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(8), 105, 134, 164, 191])
def test_guard_keeps_the_minimum_and_holds_for_at_most_a_window(log: Log, reloaded: Any, seed: int) -> None:
    chance = random.Random(seed)
    percent, at_least, window_s = ((50, 3, 10), (0, 1, 2), (25, 2, 5))[seed % 3]
    do(log, [SetGuard(percent, at_least, window_s * 1000)])
    do(log, [instance(n, service_id=each) for n in range(NODES) for each in "ij"])
    watcher = Watcher(log, percent, at_least, window_s)
    clocks = [Ages(), Ages()]
    copy = log.store
    copied = 0
    for look in range(240):
        now = look * LOOK_EVERY_S
        dues = [ages.due(log.store.tables, now) for ages in clocks]
        if (due := chance.choice(dues)) is not None:  # either server may lead
            watcher.after(due, now, is_health=False)
        assert all(now - since <= window_s + 2 * LOOK_EVERY_S for since in watcher.stale.values()), "stale too long"
        for _ in range(chance.choice((0, 0, 0, 1, 6))):
            command, is_health = drawn(chance, is_outage=look // 50 % 2 == 0)
            watcher.after(command, now, is_health=is_health)
        if look == 30:
            copy = reloaded(log.store)
            copied = len(log.entries)
    for entry in log.entries[copied:]:
        apply(copy, entry)
    assert copy.hash() == log.store.hash()
    assert copy.history == log.store.history
    assert watcher.holds, "the history has not tried the guard"
