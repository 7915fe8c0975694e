"""`make sim-system`: runs whole clusters in virtual time, under events that each seed draws, and checks the promises.

The exit status is 1 if a seed fails. The first failure is shrunk to the events that it needs.
"""

import argparse
import os
import re
import sys
from dataclasses import replace

if os.environ.get("PYTHONHASHSEED") != "0":  # the order of a set of strings depends on it
    _HUGE_PAGES = {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1"}  # they save up to a tenth of the time
    os.execve(sys.executable, sys.orig_argv, _HUGE_PAGES | os.environ | {"PYTHONHASHSEED": "0"})

import tests.sim.system.kernel.install  # noqa: F401 - it must precede every import of the product

# isort: split
from tests.sim.system import report
from tests.sim.system.faults import ENDANGER_LOCKS, WEIGHTED
from tests.sim.system.plan import Plan, draw, every_route
from tests.sim.system.shrink import RUNS_MAX, describe, shrink
from tests.sim.system.workers import run_all
from tests.sim.system.world import Record
from tests.support.generated import requests

SEEDS = 20


def parse_options() -> argparse.Namespace:
    def numbers(text: str) -> list[int]:
        return [int(number) for number in text.split(",")]

    def positive_number(text: str) -> int:
        if int(text) < 1:
            raise ValueError(text)
        return int(text)

    def regular_expression(text: str) -> str:
        try:
            return re.compile(text).pattern
        except re.error as e:
            raise argparse.ArgumentTypeError(f"not a regular expression: {e}") from e

    parser = argparse.ArgumentParser(prog="python -m tests.sim.system", description=__doc__)
    runs = parser.add_mutually_exclusive_group()
    runs.add_argument("--seeds", type=positive_number, help=f"the number of seeds (default: {SEEDS})")
    runs.add_argument("--list", type=numbers, help="these seeds, separated by commas")
    runs.add_argument("--seed", type=int, help="run only this seed, with a trace")
    runs.add_argument("--every-route", action="store_true", help="only check that every route can succeed")
    parser.add_argument("--first", type=int, help="the first of --seeds (default: 0)")
    parser.add_argument("--events", type=numbers, help="keep only these events of --seed, such as 3,7, or 0 for none")
    parser.add_argument("--workers", type=positive_number, default=os.cpu_count())
    parser.add_argument("--no-shrink", action="store_true", help="describe the first failure with all its events")
    parser.add_argument("--known", type=regular_expression, default="", help="excuse the violations that match this")
    parser.add_argument("--twice", action="store_true", help="run each seed twice, and fail if the runs differ")
    parser.add_argument("--report", action="store_true", help="list all that never happened")
    options = parser.parse_args()
    if options.first is not None and (options.seed is not None or options.list or options.every_route):
        parser.error("--first goes only with --seeds")
    if options.events and options.seed is None:
        parser.error("--events needs --seed")
    if options.events and options.events != [0]:
        count = len(draw(options.seed, WEIGHTED, ENDANGER_LOCKS).events)
        if not all(1 <= number <= count for number in options.events):
            parser.error(f"the events of seed {options.seed} have the numbers 1 to {count}")
    return options


def draw_plans(options: argparse.Namespace) -> dict[int, Plan]:
    if options.every_route:
        return {0: every_route()}
    first = options.first or 0
    seeds = options.list or range(first, first + (options.seeds or SEEDS))
    if options.seed is not None:
        seeds = [options.seed]
    plans = [draw(seed, WEIGHTED, ENDANGER_LOCKS) for seed in seeds]
    return {plan.seed: replace(plan.only(options.events), known=options.known) for plan in plans}


def explain(plan: Plan, record: Record, options: argparse.Namespace) -> str:
    """Shrink a failure, unless the options forbid it, and describe it."""
    if options.every_route:
        return record.violation.detail
    if options.seed is not None or options.no_shrink:
        return describe(plan, record, is_whole=not options.events)
    print(f"Shrinking the {len(plan.events)} events of seed {plan.seed}, in up to {RUNS_MAX} runs", flush=True)
    return describe(*shrink(plan, record, options.workers), is_whole=False)


def main() -> int:
    options = parse_options()
    plans = draw_plans(options)
    is_traced = options.seed is not None
    requests.examples()  # once, before the runs are forked
    records = []
    for record in run_all([*plans.values()] * (1 + options.twice), options.workers, is_traced=is_traced):
        records.append(record)
        print(report.line(record), flush=True)
    print(report.totals(records, is_long=options.report), flush=True)
    digests = {(record.seed, record.digest) for record in records}
    unequal = [seed for seed in plans if sum(one == seed for one, _ in digests) > 1]
    if unequal:
        print(f"NOT REPEATABLE: two runs differ for the seeds {unequal}")
    failures = sorted((record for record in records if record.violation), key=lambda record: record.seed)
    if failures:
        print(explain(plans[failures[0].seed], failures[0], options))
    return 1 if failures or unequal else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("interrupted")
