"""Time every route, kind of DNS lookup and command, beside Consul, with small and large data.

The exit status is 1 if a row is invalid. A missed target is shown, but does not fail the run.
"""

import argparse
import os
import sys
import time
from collections.abc import Sequence
from itertools import cycle
from pathlib import Path

from bench.compare import programs
from bench.compare.side import Side, networks
from bench.processes import DNS, HTTP, ROSTRA, guarded, positive
from bench.wide import report, rows
from bench.wide.data_set import SCALES
from bench.wide.deployment import Deployment, deployed
from bench.wide.results import Clock, Result
from bench.wide.rows import Mode, Row
from bench.wide.sampling import SAMPLES_MIN, Effort, measure
from tests.support.isolation import is_isolated, isolate

_TIME_LIMIT_S = 3 * 3600
_PRINTED_ROWS_MAX = 40


def main() -> int:
    parser = _parser()
    options = parser.parse_args()
    selected = rows.select(options.rows, options.mode)
    if not selected:
        parser.error("no row matches; --list shows all rows")
    if options.list:
        print("\n".join(f"{row.mode:<10}{'shared' if row.is_shared else 'own':<8}{row.name}" for row in selected))
        return 0
    isolate()  # no step can reach another host
    sides = _sides(options.rostra, selected)
    versions = " beside ".join(programs.version(side.program) for side in sides)
    heading = f"{versions}: up to {options.samples} samples of each row, on {os.cpu_count()} cores"
    print(f"{heading}; load average {os.getloadavg()[0]:.1f}", flush=True)
    options.out.mkdir(parents=True, exist_ok=True)
    effort = Effort(options.samples, options.row_seconds)
    sizes = [options.size] if options.size else list(SCALES)
    results: list[Result] = []
    started = time.monotonic()
    with (options.out / "wide.jsonl").open("w") as lines:
        for size in sizes:
            with deployed(sides, SCALES[size]) as deployments:
                for row in selected:
                    results.append(measure(row, size, deployments, effort))
                    print(report.json_line(results[-1]), file=lines, flush=True)
                    progress = report.progress(results[-1], options.clock)
                    print(f"{time.monotonic() - started:4.0f} s  {progress}", file=sys.stderr)
                if size == sizes[-1]:
                    _report(results, options.clock, heading, options.out)
                    if options.hold:
                        _hold(deployments, selected, size, options.hold)
    return 1 if any(result.problem for result in results) else 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m bench.wide", description=__doc__)
    add = parser.add_argument
    add("rows", nargs="*", help="globs that match a part of a row's name, such as 'kv/*keys' (default: all rows)")
    add("--list", action="store_true", help="list the rows and exit")
    add("--mode", type=Mode, choices=Mode, action="append", default=[], help="only these rows; may be repeated")
    add("--size", choices=SCALES, help="only this size of data (default: both)")
    add("--clock", type=Clock, choices=Clock, default=Clock.WALL, help="the time that ranks the rows (default wall)")
    add("--samples", type=positive, default=9, help="samples of each row on each side (default 9)")
    add("--row-seconds", type=float, default=0.5, help=f"end a slower row after {SAMPLES_MIN} samples (default 0.5)")
    add("--rostra", type=Path, default=ROSTRA, help="the rostra program to measure, such as another checkout's")
    add("--hold", type=positive, metavar="SECONDS", help="then print the PIDs, and repeat the rows on Rostra")
    default = Path(__file__).resolve().parents[1] / "out"
    add("--out", type=Path, default=default, help="directory of the results (default bench/out)")
    return parser


def _sides(rostra: Path, selected: Sequence[Row]) -> list[Side]:
    ours, theirs = networks()
    sides = [Side("Rostra", rostra.absolute(), ours)]
    if any(row.is_shared for row in selected):
        sides.append(Side("Consul", programs.find("consul"), theirs, is_consul=True))
    return sides


def _report(results: Sequence[Result], clock: Clock, heading: str, directory: Path) -> None:
    (directory / "wide.md").write_text(f"# {heading}\n\n{report.markdown(results, clock)}")
    print(f"\n{report.markdown(results, clock, _PRINTED_ROWS_MAX)}")
    print(f"wrote wide.md and wide.jsonl in {directory}", flush=True)


def _hold(deployments: Sequence[Deployment], selected: Sequence[Row], size: str, seconds: int) -> None:
    """Print what a profiler needs, and give it something to see."""
    for deployment in deployments:
        print(f"\n{deployment.side.name}: HTTP port {HTTP}, DNS port {DNS}, token {deployment.management_token}")
        for node in deployment.cluster.fleet.nodes.values():
            role = "server's agent" if node.is_server else "client agent"
            server = f", server process {pid}" if (pid := node.server_pid()) else ""
            print(f"  {node.address:<16}{role:<16}PID {node.tree()[0]}{server}, process log {node.log}")
    if is_isolated():
        print(f"\nThe clusters are in a network namespace: use `nsenter --net --target {os.getpid()} COMMAND`.")
    print(f"\nrepeating the rows for {seconds} s; to stop earlier, run `kill {os.getpid()}`", flush=True)
    ends = time.monotonic() + seconds
    for row in cycle(selected):
        if time.monotonic() > ends:
            return
        measure(row, size, deployments[:1], Effort(samples=100, row_s=1))


if __name__ == "__main__":
    try:
        sys.exit(guarded(main, within_s=_TIME_LIMIT_S))
    except KeyboardInterrupt:
        sys.exit(130)
