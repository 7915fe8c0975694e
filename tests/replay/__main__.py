"""Record the kept releases, or print all differences from their recordings."""

import argparse

from tests.replay.differences import differences
from tests.replay.recordings import ALL_SCENARIOS, load, play, record, releases_of
from tests.support.releases import VERSIONS


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.replay", description=__doc__)
    parser.add_argument("action", choices=("record", "compare"))
    parser.add_argument("--scenario", action="append", choices=ALL_SCENARIOS, help="default: all")
    parser.add_argument("--release", action="append", choices=VERSIONS, help="the recorded release (default: all)")
    parser.add_argument("--against", choices=VERSIONS, help="compare with this release, not with the current version")
    options = parser.parse_args()
    for scenario in options.scenario or ALL_SCENARIOS:
        versions = [version for version in releases_of(scenario) if version in (options.release or VERSIONS)]
        if options.action == "record":
            for version in versions:
                record(scenario, version)
                print(f"recorded {scenario} of {version}", flush=True)
        elif versions:
            played = play(scenario, options.against or "")
            for version in versions:
                print(f"# {scenario} of {version}", *differences(load(scenario, version), played), sep="\n")


if __name__ == "__main__":
    main()
