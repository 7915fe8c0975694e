"""The wide benchmark leaves out no route, command or DNS lookup without a reason, and averages only valid rows."""

import re

import pytest

from bench.wide import rows
from bench.wide.results import GROUPS, Clock, Result, Timing, growths, mean
from bench.wide.rows import Mode, Row
from bench.wide.table import cases, declarations
from bench.wide.table.declarations import IN_CONSUL, all_declarations, declaration_of, is_in_consul
from bench.wide.table.reasons import AFTER_A_CHANGE, REASONS, covers, reason_for
from bench.wide.table.steps import Case, get


@pytest.fixture(scope="module")
def untimed() -> list[str]:
    """The declarations without a case, and the blocking reads of both products that no case changes."""
    all_cases = cases.all_cases()
    timed = {declaration_of(case.step) for case in all_cases}
    changed = {declaration_of(case.step) for case in all_cases if case.change}
    blocking = {name for name, route in declarations.routes().items() if "index" in (route.query or ())}
    unchanged = [name for name in (blocking & timed) - changed if is_in_consul(name)]
    return [*(set(all_declarations()) - timed), *(name + AFTER_A_CHANGE for name in unchanged)]


def test_every_declaration_has_a_row_or_a_reason(untimed):
    missing = sorted(name for name in untimed if not reason_for(name))

    assert not missing, "add a case or a reason in bench/wide/table/"


def test_every_reason_applies_to_a_declaration_without_a_row(untimed):
    patterns = [pattern for some in REASONS.values() for pattern in some]

    assert [pattern for pattern in patterns if not any(covers(pattern, name) for name in untimed)] == []


def test_no_reason_applies_to_a_declaration_with_a_row():
    names = [declaration_of(case.step) for case in cases.WRITTEN]
    names += [declaration_of(case.step) + AFTER_A_CHANGE for case in cases.WRITTEN if case.change]

    assert [name for name in names if reason_for(name)] == []


def test_every_pattern_of_consuls_interface_matches_a_declaration():
    names = all_declarations()

    assert [pattern for pattern in IN_CONSUL if not any(re.fullmatch(pattern, name) for name in names)] == []


def test_rows_have_distinct_names():
    names = [(row.name, row.mode) for row in rows.select()]

    assert sorted({name for name in names if names.count(name) > 1}) == []


@pytest.mark.parametrize(
    ("declaration", "name"),
    [
        ("GET /v1/fresh/{node}", "GET /v1/fresh/NODE"),
        ("GET /v1/fresh/auth-method/name/{name}", "GET /v1/fresh/auth-method/name/AUTH_METHOD_NAME"),
        ("rostra fresh list", "rostra fresh list"),
        ("GET /v1/fresh/{unknown}", None),
        ("DELETE /v1/fresh/{node}", None),
        ("rostra fresh destroy", None),
    ],
)
def test_only_a_read_of_named_objects_is_derived(declaration, name):
    case = cases.derive(declaration)

    assert (case and case.name) == name


def test_failed_and_incomparable_rows_are_in_no_mean():
    row = Row(Case(get("fresh")), Mode.WRITE, is_shared=True)
    results = [
        Result(row, "small", timing(1, 100), timing(2, 100)),
        Result(row, "small", timing(1, 100), timing(8, 100)),
        Result(row, "small", timing(1, 100), timing(50, 5000)),
        Result(row, "small", timing(1, 100, items=0), timing(50, 100, items=1)),
        Result(row, "small", failure="Consul: 500"),
    ]

    assert mean(GROUPS[0], results, Clock.WALL) == pytest.approx(4)


@pytest.mark.parametrize(("large_bytes", "is_flagged"), [(100, True), (2000, False)])
def test_own_row_is_flagged_if_its_time_grows_faster_than_its_result(large_bytes, is_flagged):
    row = Row(Case(get("fresh")), Mode.FIRST, is_shared=False)
    results = [Result(row, "small", timing(1, 100)), Result(row, "large", timing(20, large_bytes))]

    (growth,) = growths(results, Clock.CPU)

    assert growth.is_flagged(Clock.CPU) is is_flagged


def timing(ms: float, size_bytes: int, items: int | None = None) -> Timing:
    return Timing(ms, ms, 1, size_bytes, items)
