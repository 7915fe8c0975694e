"""Print the first seed with which the simulator notices each given mutant: `python -m tests.mutants.search ID…`."""

import argparse
import sys
import tempfile
from pathlib import Path

from tests.mutants.catalogue import MUTANTS
from tests.mutants.tree import Tree

#: The rarest mutants are noticed by one seed in a hundred.
SEEDS = 300


def main() -> int:
    mutants = {mutant.id: mutant for mutant in MUTANTS}
    parser = argparse.ArgumentParser(prog="python -m tests.mutants.search", description=__doc__)
    parser.add_argument("id", nargs="+", metavar="ID")
    wanted = parser.parse_args().id
    if unknown := [name for name in wanted if name not in mutants]:
        parser.error(f"tests/mutants/catalogue.py has no mutant {', '.join(unknown)}")
    status = 0
    with tempfile.TemporaryDirectory(prefix="rostra-mutants-") as directory:
        tree = Tree(Path(directory) / "rostra")
        for name in wanted:
            with tree.mutated(mutants[name]):
                violation = tree.violation(mutants[name].scenario, range(SEEDS))
            print(f"{name}: {violation or f'none of {SEEDS} seeds notices it'}", flush=True)
            if not violation:
                status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
