"""`make sim-system`: runs whole clusters in virtual time, under events that each seed draws, and checks the promises.

The exit status is 1 if a seed fails. The first failure is shrunk to the events that it needs.
"""

from __future__ import annotations

import argparse
import os
import sys
from dataclasses import replace

if os.environ.get("PYTHONHASHSEED") != "0":  # the order of a set of strings depends on it
    os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})

import tests.sim.system.kernel.install  # noqa: F401 - it must precede every import of the product

# isort: split
from tests.sim.system import report
from tests.sim.system.faults import WEIGHTED
from tests.sim.system.plan import draw, every_route
from tests.sim.system.shrink import describe, shrink
from tests.sim.system.workers import run_all
from tests.support.generated import requests


def parse_options() -> argparse.Namespace:
    def numbers(text: str) -> list[int]:
        return [int(number) for number in text.split(",")]

    parser = argparse.ArgumentParser(prog="python -m tests.sim.system", description=__doc__)
    parser.add_argument("--seeds", type=int, default=20, help="the number of seeds")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--list", type=numbers, help="these seeds instead, separated by commas")
    parser.add_argument("--seed", type=int, help="run only this seed, with a trace")
    parser.add_argument("--events", type=numbers, help="keep only these events of the seed, separated by commas")
    parser.add_argument("--workers", type=int, default=os.cpu_count())
    parser.add_argument("--no-shrink", action="store_true", help="describe the first failure with all its events")
    parser.add_argument("--known", default="", help="only count violations that match this regular expression")
    parser.add_argument("--twice", action="store_true", help="run each seed twice, and fail if the runs differ")
    parser.add_argument("--every-route", action="store_true", help="only check that every route can succeed")
    parser.add_argument("--report", action="store_true", help="list all that never happened")
    return parser.parse_args()


def main() -> int:
    options = parse_options()
    is_traced = options.seed is not None
    seeds = [options.seed] if is_traced else options.list or range(options.first, options.first + options.seeds)
    plans = {seed: replace(draw(seed, WEIGHTED).only(options.events), known=options.known) for seed in seeds}
    if options.every_route:
        plans = {0: every_route()}
    requests.examples()  # once, before the runs are forked
    records = []
    for record in run_all([*plans.values()] * (1 + options.twice), options.workers, is_traced=is_traced):
        records.append(record)
        print(report.line(record), flush=True)
    failures = sorted((record for record in records if record.violation), key=lambda record: record.seed)
    if failures:
        plan = plans[failures[0].seed]
        is_whole = is_traced or options.no_shrink or options.every_route
        shrunk = (plan, failures[0]) if is_whole else shrink(plan, failures[0], options.workers)
        print(describe(*shrunk, is_whole=is_whole and not options.events))
    digests = {(record.seed, record.digest) for record in records}
    unequal = [seed for seed in seeds if sum(one == seed for one, _ in digests) > 1]
    if unequal:
        print(f"NOT REPEATABLE: two runs differ for the seeds {unequal}")
    print(report.totals(records, is_long=options.report))
    return 1 if failures or unequal else 0


if __name__ == "__main__":
    sys.exit(main())
