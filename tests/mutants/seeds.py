"""The simulator until the first broken invariant: `python -m tests.mutants.seeds FIRST COUNT [SCENARIO]`.

The exit status is 3 if one is broken.

What the simulator says of itself ("no exceptions", "sync on the loop") does not count: it is the mutant's clumsiness.
"""

from __future__ import annotations

import sys
from functools import partial

from tests.sim import run as cluster
from tests.sim.links import run as links

BROKEN = 3
CLUMSY = 4
NO_INVARIANTS = ("no exceptions", "sync on the loop")
SCENARIOS = {
    "cluster": partial(cluster.run_seed, explain=False),
    "links": links.run_seed,
    "procedures": partial(links.run_seed, name="procedures"),
}


def main(first: int, count: int, scenario: str = "cluster") -> int:
    clumsy = ""
    for seed in range(first, first + count):
        outcome = SCENARIOS[scenario](seed)
        if outcome.invariant and outcome.invariant not in NO_INVARIANTS:
            print(f"seed {seed}: {outcome.invariant}")
            return BROKEN
        clumsy = clumsy or (f"seed {seed}: {outcome.invariant}: {outcome.detail}" if outcome.invariant else "")
    if clumsy:
        print(clumsy)
        return CLUMSY
    return 0


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), int(sys.argv[2]), *sys.argv[3:]))
