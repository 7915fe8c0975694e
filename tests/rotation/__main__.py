"""Choose a share of the `nightly` tests, list the shares, or record durations."""

from __future__ import annotations

import argparse
import json
import math
from collections import Counter
from pathlib import Path
from xml.etree import ElementTree

from tests.rotation.revision import revision
from tests.rotation.shares import DURATIONS, Shares, recorded_durations
from tests.support.processes import REPO


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.rotation", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("choose", help="print the number of this commit's share")
    commands.add_parser("list", help="print each recorded group with its share and duration")
    record = commands.add_parser("record", help="update durations.json from JUnit files")
    record.add_argument("files", nargs="+", type=Path)
    options = parser.parse_args()
    durations_s = recorded_durations()
    shares = Shares(durations_s)
    if options.command == "choose":
        print(shares.number_of(revision(REPO)))
    elif options.command == "list":
        for group in sorted(durations_s, key=shares.number_of):
            print(f"{shares.number_of(group):3} {durations_s[group]:5} s  {group}")
    else:
        for path in options.files:
            durations_s.update(measured_durations(path))
        kept = {group: seconds for group, seconds in durations_s.items() if (REPO / group.partition("::")[0]).exists()}
        DURATIONS.write_text(json.dumps(kept, indent=2, sort_keys=True) + "\n")


def measured_durations(junit: Path) -> dict[str, int]:
    """Return the seconds of each group whose tests all passed."""
    totals_s = Counter()
    incomplete = set()
    for case in ElementTree.parse(junit).iter("testcase"):
        for group in case.iterfind("properties/property[@name='group']"):
            totals_s[group.get("value")] += float(case.get("time"))
            if any(child.tag in ("skipped", "failure", "error") for child in case):
                incomplete.add(group.get("value"))
    return {group: math.ceil(seconds) for group, seconds in totals_s.items() if group not in incomplete}


if __name__ == "__main__":
    main()
