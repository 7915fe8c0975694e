"""The rules of the torture test that need no cluster: schedules, reach, stalls and the lock's witness."""

import pytest

from rostra.mesh.expressions import error_in
from tests.support.processes import REPO, eventually, processes
from tests.torture import promises
from tests.torture.events import KINDS
from tests.torture.events.entries import REJECTED, UNUSUAL
from tests.torture.events.sabotage import SABOTAGE
from tests.torture.locks import ALONE, OVERLAP, holder_program
from tests.torture.promises import Promise, Record
from tests.torture.reach import Part, Reach
from tests.torture.regressions import SCHEDULES
from tests.torture.schedule import draw

HOSTS = ("s1", "s2", "s3", "c1", "c2", "secondary")
ALL = set(HOSTS)


def reach_of(touched=None, cuts=()):
    reach = Reach(HOSTS[:3], "secondary")
    for host, parts in (touched or {}).items():
        reach.touch(host, parts)
    for cut in cuts:
        reach.cut(*cut.split())
    return reach


@pytest.mark.parametrize("expression", [*UNUSUAL, REJECTED])
def test_expressions_of_the_events_are_valid(expression):
    assert not error_in(expression)


def test_seed_repeats_its_rounds_and_draws_every_kind():
    rounds = [draw(7, number) for number in range(300)]

    assert rounds == [draw(7, number) for number in range(300)]
    assert {len(events) for events in rounds} == {2, 3}
    assert {event.kind for events in rounds for event in events} == set(KINDS) - {SABOTAGE}
    for events in rounds:
        for at, event in enumerate(events[1:], 1):
            assert event.at_s <= max(earlier.at_s + earlier.for_s for earlier in events[:at]) + 0.1


def test_named_schedules_use_known_kinds_and_roles():
    for events in SCHEDULES.values():
        assert all(event.role in KINDS[event.kind].roles for event in events)


@pytest.mark.parametrize(
    ("touched", "cuts", "excused"),
    [
        ({}, [], set()),
        ({"s2": Part.SERVER | Part.DISK}, [], set()),
        ({"c1": Part.DISK}, [], set()),
        ({}, ["s1 s2"], set()),
        ({"s1": Part.SERVER}, ["c1 s2"], set()),
        ({"s1": Part.SERVER}, ["c1 s2", "c1 s3"], {"c1"}),
        ({"s3": Part.SERVER}, ["s1 s2"], ALL),
        ({"s1": Part.SERVER, "s2": Part.SERVER}, [], ALL),
        ({"s1": Part.SERVER | Part.NETWORK}, [], {"s1"}),
        ({"c2": Part.AGENT}, [], {"c2"}),
        ({"secondary": Part.SERVER}, [], {"secondary"}),
    ],
)
def test_host_must_be_current_while_it_reaches_a_healthy_majority(touched, cuts, excused):
    reach = reach_of(touched, cuts)

    assert {host for host in HOSTS if not reach.spares_read(host)} == excused


@pytest.mark.parametrize(
    ("touched", "spares_lookup", "spares_call"),
    [
        (dict.fromkeys(("s1", "s2", "s3"), Part.HOST), True, True),
        ({"c1": Part.NETWORK}, True, False),
        ({"c1": Part.AGENT | Part.NODE}, False, True),
        ({"c2": Part.AGENT}, True, True),
        ({"c2": Part.AGENT | Part.DISK}, False, False),
        ({"c2": Part.AGENT | Part.NODE}, False, False),
        ({"c2": Part.PROXIES}, True, False),
    ],
)
def test_path_from_one_client_to_another(touched, spares_lookup, spares_call):
    reach = reach_of(touched)

    assert (reach.spares_lookup("c1", "c2"), reach.spares_call("c1", "c2")) == (spares_lookup, spares_call)


def test_stall_explains_a_missed_deadline_but_no_lost_write(monkeypatch):
    record = Record()
    now = 10.0
    monkeypatch.setattr(record, "now", lambda: now)
    record.broke(Promise.AVAILABLE, "before", "")
    now += 3
    record.stalled(2.0)
    record.broke(Promise.AVAILABLE, "just after", "")
    record.broke(Promise.AVAILABLE, "lasting", "")
    record.broke(Promise.DURABLE, "lost", "")
    now += promises.AFTER_STALL_S + 1
    record.broke(Promise.AVAILABLE, "lasting", "")

    assert [violation.subject for violation in record.violations()] == ["before", "lasting", "lost"]
    assert record.explained_by_stalls() == 1


def test_architecture_lists_every_promise():
    text = " ".join((REPO / "ARCHITECTURE.md").read_text().replace("`", "").split())

    assert [promise for promise in Promise if promise.value not in text] == []


def test_witness_detects_a_second_running_holder(tmp_path):
    program = holder_program(tmp_path / "witness")
    with processes() as started:
        first = started.start(program)
        eventually("the first holder runs alone", lambda: ALONE in first.log)

        second = started.start(program)

        eventually("the second holder is detected", lambda: OVERLAP in second.log)
