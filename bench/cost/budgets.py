"""The committed budgets in `budgets.csv`, and the comparison with them."""

import csv
from pathlib import Path

from bench.cost.counters import Cost

#: Counts are comparable only within one minor version of Python.
PYTHON = (3, 14)
TOLERANCE = 0.03
_FILE = Path(__file__).with_name("budgets.csv")


def load() -> dict[str, dict[str, Cost]]:
    """Return the budgets by profile and row."""
    budgets: dict[str, dict[str, Cost]] = {}
    with _FILE.open(newline="") as file:
        for line in csv.DictReader(file):
            rows = budgets.setdefault(line["profile"], {})
            rows[line["row"]] = Cost(int(line["calls"]), int(line["bytecodes"]))
    return budgets


def save(budgets: dict[str, dict[str, Cost]]) -> None:
    with _FILE.open("w", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        writer.writerow(("profile", "row", *Cost._fields))
        for profile, rows in budgets.items():
            writer.writerows((profile, row, *cost) for row, cost in rows.items())


def overruns(measured: dict[str, Cost], budgets: dict[str, Cost]) -> list[str]:
    """Describe each count that exceeds its budget by more than the tolerance, or that has no budget."""
    found = []
    for row, cost in measured.items():
        if row not in budgets:
            found.append(f"{row}: no budget")
            continue
        for unit, count, budget in zip(Cost._fields, cost, budgets[row]):
            if count > budget * (1 + TOLERANCE):
                found.append(f"{row}: {count} {unit}, {count / budget - 1:.1%} above the budget of {budget}")
    return found
