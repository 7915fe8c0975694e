"""Count the calls and bytecodes of ordinary requests, and compare them with their budgets.

python -m bench.cost [--profile NAME] [--record]
"""

import argparse
import sys

from bench.cost import budgets
from bench.cost.counters import Cost
from bench.cost.measure import PROFILES, measure
from bench.processes import guarded, parser

ATTEMPTS = 3


def lowest_costs(profile: str, options: argparse.Namespace, limits: dict[str, Cost]) -> dict[str, Cost]:
    """Measure again while a count is too high, because pings on a busy machine can only add to it."""
    costs = measure(profile, options.network, options.keep)
    for _ in range(ATTEMPTS - 1):
        if not limits or not budgets.overruns(costs, limits):
            break
        again = measure(profile, options.network, options.keep)
        costs = {row: Cost(*map(min, cost, again[row])) for row, cost in costs.items()}
    return costs


def print_table(profile: str, costs: dict[str, Cost], limits: dict[str, Cost]) -> None:
    print(f"\n{'profile: ' + profile:36}{'calls':>8}{'budget':>8}{'bytecodes':>12}{'budget':>8}")
    for row, cost in costs.items():
        calls, bytecodes = limits.get(row, ("-", "-"))
        print(f"{row:36}{cost.calls:>8}{calls:>8}{cost.bytecodes:>12}{bytecodes:>8}", flush=True)


def main() -> int:
    arguments = parser(__doc__)
    arguments.add_argument("--profile", choices=PROFILES, help="measure only with these settings")
    arguments.add_argument("--record", action="store_true", help="store the counts as the new budgets")
    options = arguments.parse_args()
    if sys.version_info[:2] != budgets.PYTHON:
        arguments.error("the budgets are comparable only on Python {}.{}".format(*budgets.PYTHON))
    committed = budgets.load()
    overruns = []
    for profile in [options.profile] if options.profile else PROFILES:
        limits = committed.get(profile, {})
        costs = lowest_costs(profile, options, {} if options.record else limits)
        print_table(profile, costs, limits)
        if options.record:
            budgets.save(budgets.load() | {profile: costs})
        else:
            overruns += [f"{profile}: {overrun}" for overrun in budgets.overruns(costs, limits)]
    if overruns:
        advice = "Remove the added work. If it is needed, run `python -m bench.cost --record` and commit the budgets."
        print(*overruns, advice, sep="\n", file=sys.stderr)
    return 1 if overruns else 0


if __name__ == "__main__":
    sys.exit(guarded(main, within_s=1800))
