"""Compare Rostra with Consul, or with another build of Rostra, in alternating runs.

The exit status is 1 if a row cannot be measured, if Rostra has errors, or if a ratio is below its floor.
"""

import argparse
import os
import resource
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

from bench.compare import programs, report, rows
from bench.compare.alternate import Plan, measure
from bench.compare.cluster import Place
from bench.compare.row import Result, Row
from bench.compare.side import Side, networks
from bench.processes import DNS, HTTP, ROSTRA, guarded, positive
from tests.support.isolation import is_isolated, isolate

_TIME_LIMIT_S = 6 * 3600


def main() -> int:
    options = _parser().parse_args()
    selected = rows.select(options.rows)
    if options.list:
        print("\n".join(f"{row.name:<28}{','.join(row.groups):<10}{row.title}" for row in selected))
        return 0
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    sides = [replace(side, size_percent=options.size) for side in _sides(options)]
    _prepare(selected)
    versions = " beside ".join(programs.version(side.program) for side in sides)
    runs = f"{options.runs} runs of {options.dur} s after a warm-up of {options.warm_up} s"
    heading = f"{versions}: {runs}, on {os.cpu_count()} cores"
    if options.size != 100:
        heading += f", with {options.size}% of the large data"
    print(f"{heading}; load average {os.getloadavg()[0]:.1f}", flush=True)
    options.out.mkdir(parents=True, exist_ok=True)
    results: list[Result] = []
    started = time.monotonic()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rostra-compare-")))
        for side in sides:
            stack.enter_context(side.stack)
        plan = Plan(sides, options.runs, options.dur, options.warm_up, directory, keeps_files=bool(options.hold))
        for row in selected:
            results.append(measure(row, plan))
            print(f"{time.monotonic() - started:4.0f} s  {report.progress(results[-1])}", flush=True)
            (options.out / "results.jsonl").write_text("".join(report.json_line(one) + "\n" for one in results))
            tables = report.markdown(results, [side.name for side in sides])
            (options.out / "report.md").write_text(f"{heading}\n\n{tables}")
        if options.hold:
            _hold(sides, results, options.hold)
    print(f"wrote report.md and results.jsonl in {options.out}")
    if invalid := [result.row.name for result in results if result.problem]:
        print(f"INVALID ROWS: {', '.join(invalid)}", file=sys.stderr)
    if regressed := [result.row.name for result in results if result.has_regressed]:
        print(f"ROWS BELOW THEIR FLOOR: {', '.join(regressed)}", file=sys.stderr)
    return 1 if regressed or any(result.has_failed for result in results) else 0


def _parser() -> argparse.ArgumentParser:
    groups = "; ".join(f"{name}: {about}" for name, about in rows.GROUPS.items())
    parser = argparse.ArgumentParser(prog="python -m bench.compare", description=__doc__, epilog=f"Groups: {groups}.")
    parser.add_argument("rows", nargs="*", help="names of rows or groups, or patterns such as 'get-*' (default: all)")
    parser.add_argument("--list", action="store_true", help="list the rows and exit")
    parser.add_argument("--runs", type=positive, default=3, help="runs of each row on each side (default 3)")
    parser.add_argument("--dur", type=positive, default=2, help="seconds per run (default 2)")
    parser.add_argument("--warm-up", type=positive, default=1, help="seconds of load before a row's runs (default 1)")
    parser.add_argument("--size", type=positive, default=100, help="percentage of the large rows' data (default 100)")
    parser.add_argument("--rostra", type=Path, default=ROSTRA, help="the rostra program to measure")
    other = parser.add_mutually_exclusive_group()
    other.add_argument("--against", type=Path, metavar="ROSTRA", help="compare with this rostra instead of Consul")
    other.add_argument("--alone", action="store_true", help="measure only Rostra")
    parser.add_argument("--hold", type=positive, metavar="SECONDS", help="then keep the loaded clusters running")
    default = Path(__file__).resolve().parents[1] / "out"
    parser.add_argument("--out", type=Path, default=default, help="directory of the results (default bench/out)")
    return parser


def _sides(options: argparse.Namespace) -> list[Side]:
    ours, theirs = networks()
    if options.against:
        return [Side("After", options.rostra.absolute(), ours), Side("Before", options.against.absolute(), theirs)]
    rostra = Side("Rostra", options.rostra.absolute(), ours)
    return [rostra] if options.alone else [rostra, Side("Consul", programs.find("consul"), theirs, is_consul=True)]


def _prepare(selected: list[Row]) -> None:
    """Unpack missing programs while there is a network, and then leave the network if Vault will run."""
    needs = {name for row in selected for name in row.needs}
    for name in sorted(needs):
        with suppress(programs.Missing):  # the rows report it
            programs.find(name)
    if "vault" in needs and programs.installed("vault"):
        isolate()


def _hold(sides: list[Side], results: list[Result], seconds: int) -> None:
    """Print what a profiler needs, and wait."""
    for side in sides:
        leader = side.latest_cluster.leader()
        print(f"\n{side.name}: HTTP port {HTTP}, DNS port {DNS}, management token {leader.token}")
        for node in side.latest_cluster.fleet.nodes.values():
            if node is leader:
                place = Place.LEADER
            elif node.is_server:
                place = Place.FOLLOWER
            else:
                place = Place.CLIENT
            server = f", server process {pid}" if (pid := node.server_pid()) else ""
            print(f"  {node.address:<16}{place:<16}PID {node.tree()[0]}{server}, process log {node.log}")
        for result in results:
            for sample in result.samples.get(side.name, [])[-1:]:
                print(f"  {result.row.name}: {sample.command or 'no command'}")
    if is_isolated():
        print(f"\nThe clusters are in a network namespace: use `nsenter --net --target {os.getpid()} COMMAND`.")
    print(f"\nholding for {seconds} s; to stop earlier, press Ctrl-C or run `kill {os.getpid()}`", flush=True)
    time.sleep(seconds)


if __name__ == "__main__":
    try:
        sys.exit(guarded(main, within_s=_TIME_LIMIT_S))
    except KeyboardInterrupt:
        sys.exit(130)
