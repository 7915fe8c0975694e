"""The flow log: retention, cardinality limits, and a full or damaged disk."""

import os
from pathlib import Path
from typing import Any

from rostra.agent.proxies.flows import flow_log as module
from rostra.agent.proxies.flows.collector import packed
from rostra.agent.proxies.flows.flow_log import FlowLog
from rostra.mesh.flows import COUNT, DAY, HOUR, OTHERS, Flow, FlowQuery, flow_stats, read_row
from rostra.runtime.clocks.trusted_clock import TrustedClock
from rostra.wire.blocks import rows_in

NOON = 20_000 * DAY + 12 * HOUR
FLOW = Flow("destination", "web", "api")
ONE = (1, 1, 10, 20, 500)


def opened(directory: Path | None, bytes_max: int = 1 << 20) -> tuple[FlowLog, list[str]]:
    said: list[str] = []
    flow_log = FlowLog(directory, bytes_max, lambda event, **fields: said.append(event))
    flow_log.open()
    return flow_log, said


def total(flow_log: FlowLog, since_s: int, now_s: int) -> tuple[int, bool]:
    tallies, is_partial = flow_log.answer(FlowQuery(since_s), now_s)
    return sum(tally[COUNT] for tally in tallies.values()), is_partial


def filled(directory: Path | None, bytes_max: int = 1 << 20) -> tuple[FlowLog, list[str]]:
    flow_log, said = opened(directory, bytes_max)
    for minute in range(10):
        flow_log.take([(FLOW, ONE)], NOON + 60 * minute)
    return flow_log, said


def test_a_crash_loses_only_the_present_minute(tmp_path: Path) -> None:
    flow_log, _ = filled(tmp_path)
    for since_s in (HOUR, DAY, 14 * DAY):
        assert total(flow_log, since_s, NOON + 540) == (10, False)
        assert total(opened(tmp_path)[0], since_s, NOON + 540) == (9, False)
    assert {file.stat().st_mode & 0o777 for file in tmp_path.iterdir()} == {0o600}


def test_range_in_the_past_counts_only_its_own_slots() -> None:
    flow_log, _ = filled(None)
    for later_s, calls, seconds in ((550, 3, 180), (9 * HOUR, 3, 180), (30 * HOUR, 10, HOUR), (5 * DAY, 10, DAY)):
        question = FlowQuery(later_s - 90, until_s=later_s - 210)
        (row,) = flow_stats(flow_log.answer(question, NOON + later_s).tallies, question, NOON + later_s)
        assert row["Requests"] == calls
        assert row["Rate"] == calls / seconds


def test_minutes_expire_after_a_day_and_days_after_fourteen(tmp_path: Path) -> None:
    flow_log, _ = filled(tmp_path)
    assert total(flow_log, 14 * DAY, NOON + 14 * DAY) == (10, False)
    assert [file.name for file in tmp_path.iterdir()] == [f"86400-{20_000 * DAY}"]
    assert total(flow_log, 14 * DAY, NOON + 15 * DAY) == (0, False)
    assert not any(tmp_path.iterdir())


def test_size_limit_evicts_old_minutes_and_marks_results_partial(tmp_path: Path) -> None:
    filled(tmp_path, 500)
    flow_log, _ = opened(tmp_path)
    assert sum(file.stat().st_size for file in tmp_path.iterdir()) <= 500
    assert total(flow_log, HOUR, NOON + 600)[1]
    assert total(flow_log, 120, NOON + 600) == (1, False)
    assert total(flow_log, 14 * DAY, NOON + 600) == (9, False)


def test_damaged_file_is_renamed_logged_and_skipped(tmp_path: Path) -> None:
    flow_log, said = filled(tmp_path)
    file = tmp_path / f"60-{NOON}"
    file.write_bytes(file.read_bytes()[:-6] + bytes(6))
    assert total(flow_log, HOUR, NOON + 600) == total(opened(tmp_path)[0], HOUR, NOON + 600) == (9, True)
    assert len(said) == 1
    assert "damaged" in said[0]
    assert Path(f"{file}.damaged").exists()
    assert flow_log.metrics().counter("ledger.damaged_total") == 1


def test_unwritable_directory_is_not_fatal(tmp_path: Path) -> None:
    flow_log, said = filled(tmp_path / "not" / "there")
    assert total(flow_log, HOUR, NOON + 540) == (1, True)
    assert set(said) == {"flows cannot be stored"}
    assert flow_log.metrics().counter("ledger.dropped_total") == 9


def test_clock_jump_loses_no_data(tmp_path: Path) -> None:
    flow_log, _ = filled(tmp_path)
    assert total(flow_log, HOUR, 1000 * DAY) == (0, False)
    assert total(flow_log, HOUR, NOON + 600) == (10, False)


def test_path_and_peer_cardinality_is_limited(monkeypatch: Any) -> None:
    monkeypatch.setattr(module, "OF_SERVICE_MAX", 200)
    flow_log, _ = opened(None)
    flow_log.take([(FLOW._replace(route=f"/{i}/x"), ONE) for i in range(1000)], NOON)
    assert len(flow_log.answer(FlowQuery(by=("route",)), NOON).tallies) == module.ROUTES_MAX + module.WIDER_MAX + 1
    flow_log.take([(FLOW._replace(source=str(i)), ONE) for i in range(1000)], NOON)
    flow_log.take([(other := FLOW._replace(destination="db"), ONE)], NOON)
    found = flow_log.answer(FlowQuery(by=("route",)), NOON).tallies
    assert len(found) == 202
    assert other in found
    assert FLOW._replace(source=OTHERS) in found
    assert total(flow_log, 60, NOON + 60) == (2001, False)


def test_oversized_reports_do_not_affect_other_services(tmp_path: Path) -> None:
    flow_log, _ = opened(tmp_path, 1 << 30)
    flow_log.take([(FLOW, (1, 1, 2**70, 0, 0))], NOON)
    flow_log.take([(FLOW._replace(rule=os.urandom(600).hex()), ONE) for _ in range(2000)], NOON)
    flow_log.take([(other := FLOW._replace(destination="db"), ONE)], NOON)
    told = packed(flow_log.answer(FlowQuery(), NOON + 60))
    assert told["is_partial"]
    assert {FLOW, other} < {read_row(row)[0] for block in told["blocks"] for row in rows_in(block)}


def test_partial_day_stays_partial_after_restart(tmp_path: Path) -> None:
    flow_log, _ = filled(tmp_path)
    flow_log.drop(3)
    flow_log.store(NOON + 600)
    assert total(opened(tmp_path)[0], 14 * DAY, NOON + 600) == (10, True)


def test_start_with_a_wrong_clock_removes_no_flows(tmp_path: Path) -> None:
    filled(tmp_path)
    files = set(tmp_path.iterdir())
    next_year = NOON + 365 * DAY
    flow_log = FlowLog(tmp_path, 1 << 20, print, TrustedClock(lambda: next_year))
    flow_log.open()
    flow_log.store(next_year)
    assert set(tmp_path.iterdir()) == files
