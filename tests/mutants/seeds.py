"""Simulate seeds until one violates an invariant: `python -m tests.mutants.seeds SCENARIO START STOP`.

The exit status is 3 for a violation, and 4 if the mutant only made the simulator itself fail, which catches nothing.
"""

import sys
from functools import partial

from tests.sim import run as cluster
from tests.sim.links import run as links

VIOLATED = 3
SIMULATOR_FAILED = 4
NO_INVARIANTS = ("no exceptions", "sync on the loop")
SCENARIOS = {
    "cluster": partial(cluster.run_seed, explain=False),
    "links": links.run_seed,
    "procedures": partial(links.run_seed, name="procedures"),
}


def main(scenario: str, seeds: range) -> int:
    status = 0
    for seed in seeds:
        outcome = SCENARIOS[scenario](seed)
        if outcome.invariant in NO_INVARIANTS:
            print(f"seed {seed}: {outcome.invariant}: {outcome.detail}")
            status = SIMULATOR_FAILED
        elif outcome.invariant:
            print(f"seed {seed}: {outcome.invariant}")
            return VIOLATED
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], range(int(sys.argv[2]), int(sys.argv[3]))))
