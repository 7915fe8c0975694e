"""Removes the events that a failure does not need, and describes what is left."""

import textwrap
from dataclasses import replace

from tests.sim.system.plan import Plan
from tests.sim.system.workers import run_all
from tests.sim.system.world import STARTED, Record

RUNS_MAX = 60
#: The timeline has all events, and this many other lines from between the start of the cluster and the violation.
LINES_MAX = 25


def shrink(plan: Plan, record: Record, workers: int) -> tuple[Plan, Record]:
    """Return a plan with fewer events that violates the same rule, and its record.

    This is delta debugging: try without each half of the events, then without each quarter, and so on.
    """
    runs = 0
    size = len(plan.events)
    while size > 1 and runs < RUNS_MAX:
        size = max(1, min(size, len(plan.events)) // 2)
        end = len(plan.events)
        while end > 0 and runs < RUNS_MAX:
            start = max(0, end - size)
            candidate = replace(plan, events=plan.events[:start] + plan.events[end:])
            (outcome,) = run_all([candidate], workers)
            runs += 1
            if outcome.violation and outcome.violation.rule == record.violation.rule:
                plan = candidate
                record = outcome
            end = start
    return plan, record


def describe(plan: Plan, record: Record, *, is_whole: bool) -> str:
    violation = record.violation
    events = [line for line in record.timeline if line[1].startswith("EVENT")]
    started_at = next((at_s for at_s, text in record.timeline if text == STARTED), 0.0)
    others = [line for line in record.timeline if line[0] >= started_at and line not in events][-LINES_MAX:]
    numbers = "" if is_whole else f" EVENTS={','.join(str(event.number) for event in plan.events) or 0}"
    return "\n".join(
        [
            f'Seed {record.seed} has BROKEN the rule "{violation.rule}":',
            *(f"  {at_s:7.2f} s  {text[:200]}" for at_s, text in sorted(events + others, key=lambda line: line[0])),
            f"  {violation.at_s:7.2f} s  {textwrap.indent(violation.detail, ' ' * 13).lstrip()}",
            f"  To repeat it with a trace: make sim-system SEED={record.seed}{numbers}",
        ]
    )
