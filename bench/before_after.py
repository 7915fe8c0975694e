"""Compare the speed of two builds on the shared harness.

    python -m bench.before_after BEFORE/.venv/bin/rostra AFTER/.venv/bin/rostra --runs 5 --dur 1 kv-put health …

A machine's speed drifts by a third within a minute, which hides small differences between consecutive runs. So two
copies of the harness run in separate network namespaces and alternate after every measurement. Arguments after the two
programs go to the harness. Needs root and ROSTRA_SHARED. The clusters' data is in bench/out.
"""

from __future__ import annotations

import importlib.util
import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from bench.processes import ENVIRONMENT

OUT = Path(__file__).resolve().with_name("out")
SIDES = ("before", "after")
NAMES = ("measure", "via", "mode", "qtype", "edns", "instances", "watchers", "conns")
#: A row's result is the first of these keys that it has. The value is True if higher is faster.
UNITS = {"rps": True, "qps": True, "p50_ms": False}
SLOWEST = 0.97
RESTARTS_MAX = 20


def with_its_client_at_a_follower(cluster: Any) -> Any:
    """Move the client agent to a follower. Reads from the leader are twice as fast, so both sides must match."""
    for _ in range(RESTARTS_MAX):
        leader = cluster.leader()
        to_the_leader = ["ss", "-Htnp", "dst", f"{leader.addr}:8300"]
        if f"pid={cluster.client.pid}," not in subprocess.check_output(to_the_leader, text=True):
            return cluster
        cluster.kill(leader)  # the agent would take the same server again
        cluster.start(leader.name)
        cluster.wait_ready()
    cluster.close()
    sys.exit(f"the client agent took the leader {RESTARTS_MAX} times")


def be_one_side(shared: str, fd: int) -> None:
    """Run the harness for one build. Its pause before each measurement hands the machine to the other build."""
    other = socket.socket(fileno=fd)

    def take_turns() -> None:
        with suppress(OSError):  # the other side has finished
            other.send(b"!")
            other.recv(1)

    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    spec = importlib.util.spec_from_file_location("harness", f"{shared}/bench/bench.py")
    harness: Any = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(harness)
    harness.quiet, harness.measured = take_turns, partial(harness.measured, tries=1)
    start = harness.Cluster
    harness.Cluster = lambda *how: with_its_client_at_a_follower(start(*how))
    other.recv(1)
    harness.main()


def rows(side: str) -> Iterator[tuple[str, str, float]]:
    """Yield the name, unit and value of each result of one side."""
    for row in map(json.loads, (OUT / f"{side}.jsonl").read_text().splitlines()):
        if unit := next((unit for unit in UNITS if unit in row), ""):
            yield " ".join("edns" if row[n] is True else str(row[n]) for n in NAMES if row.get(n)), unit, row[unit]


def main() -> int:
    shared = os.environ.get("ROSTRA_SHARED")
    if len(sys.argv) < 4 or not shared:
        print(__doc__)
        return 0 if "--help" in sys.argv else 2
    if sys.argv[1] == "--side":
        fd, sys.argv[1:] = int(sys.argv[2]), sys.argv[3:]
        be_one_side(shared, fd)
        return 0
    OUT.mkdir(exist_ok=True)
    ends, running = socket.socketpair(), []
    ends[1].send(b"!")  # `before` begins
    for side, program, end in zip(SIDES, sys.argv[1:3], ends):
        (results := OUT / f"{side}.jsonl").write_text("")
        command = [
            "unshare",
            "--net",
            sys.executable,
            "-m",
            __spec__.name,
            "--side",
            str(end.fileno()),
            "--out",
            str(results),
        ]
        command += ["--target", f"{shared}/bench/targets/rostra.sh", *sys.argv[3:]]
        environment = ENVIRONMENT | {"ROSTRA_BIN": program, "BENCH_STATE": str(OUT / side)}
        with end:
            running.append(
                subprocess.Popen(command, pass_fds=[end.fileno()], env=environment, stdout=subprocess.DEVNULL)
            )
    has_failed = any([process.wait() for process in running])
    for (name, unit, before), (_, _, after) in zip(*map(rows, SIDES)):
        speed = after / before if UNITS[unit] else before / after
        has_failed |= speed < SLOWEST
        print(f"{name:<48}{before:>10.1f}{after:>10.1f} {unit:<7} x {speed:.2f}{'  SLOWER' * (speed < SLOWEST)}")
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
