"""Measure snapshots of a large state: event loop steps, the time for an empty server to catch up, and memory.

    python -m bench.raft.snapshot [--keys 100000] [--value 100] [--snapshots 3]

Three servers are filled through the leader's local RPC socket. `rostra snapshot` saves and restores a snapshot, and
writes then continue until each server has taken a Raft snapshot. Each step is repeated and the best run counts, because
the machine's interrupts also lengthen loop steps. Finally, a follower is killed, removed, started with an empty
directory and admitted, and timed until it has caught up.

Targets: no step over 5 ms with 100,000 keys, or 25 ms with more; caught up in 10 s with 100,000 keys; the Raft log in
memory below its limit. Exits with 1 if a target is missed.
"""

import argparse
import http.client
import json
import os
import random
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterable

from bench.agent.loop_lag import between, show, steps_of
from bench.processes import (
    ENVIRONMENT,
    HTTP,
    ROSTRA,
    Failure,
    Fleet,
    Node,
    Verdicts,
    eventually,
    guarded,
    parser,
    rss_mb,
)
from bench.raft.writes import Line
from rostra.wire.transport.frames import FrameDecoder, frame, pack, unpack

SMALL = 100_000
CAUGHT_UP_S = 10.0  # with so many keys
#: The writes that trigger Raft snapshots: few keys with large values.
FILLER_BYTES = 16 << 10
FILLERS = 64
AT_ONCE = 256
RAFT = "consul_server_raft_"


class Writer:
    """Writes through a server's local socket, many at a time on one connection."""

    def __init__(self, node: Node) -> None:
        self._line = Line((node.data_dir / "server" / "socket").read_text().strip(), node.name)
        self._frames = FrameDecoder(1 << 20)
        self._client = f"bench-{os.getpid()}-{random.getrandbits(32)}"
        self._sequence = self._done = 0

    def write(self, items: Iterable[tuple[str, bytes]]) -> None:
        """Write all commands and wait for them. Raises Failure if one fails."""
        for key, value in items:
            self._sequence += 1
            numbers = (self._client, self._sequence, self._done + 1)
            request = (self._sequence, "write", numbers, "kv.set", {"key": key, "value": value}, "")
            self._line.socket.sendall(frame(pack(request)))
            if self._sequence - self._done >= AT_ONCE:
                self._receive()
        while self._done < self._sequence:
            self._receive()

    def _receive(self) -> None:
        data = self._line.socket.recv(1 << 16)
        if not data:
            raise Failure("the server closed the connection")
        for payload in self._frames.payloads(data):
            _, kind, *rest = unpack(payload)
            if kind != "ok" or rest[0] is not True:
                raise Failure(f"a write was not done: {rest}")
            self._done += 1

    def close(self) -> None:
        self._line.socket.close()


def number(node: Node, name: str) -> int:
    return int(node.samples()[RAFT + name, ""])


def fill(leader: Node, options: argparse.Namespace) -> float:
    writer = Writer(leader)
    began = time.monotonic()
    writer.write((f"bulk/{i % 100:02d}/{i:07d}", random.randbytes(options.value)) for i in range(options.keys))
    writer.close()
    return time.monotonic() - began


def take(fleet: Fleet, leader: Node) -> None:
    """Write until every server has taken one more Raft snapshot."""
    taken = {node.name: number(node, "snapshots_taken") for node in fleet.servers}
    writer = Writer(leader)
    began = time.monotonic()
    while any(number(node, "snapshots_taken") == taken[node.name] for node in fleet.servers):
        writer.write((f"filler/{i}", random.randbytes(FILLER_BYTES)) for i in range(FILLERS))
        if time.monotonic() - began > 120:
            raise Failure("no snapshot was taken within 120 s of writes")
        time.sleep(0.02)
    writer.close()


def save(fleet: Fleet, leader: Node) -> None:
    operator(leader, "save")


def restore(fleet: Fleet, leader: Node) -> None:
    operator(leader, "restore")


def operator(leader: Node, what: str) -> None:
    """Run `rostra snapshot save` or `restore`."""
    command = [ROSTRA, "snapshot", what, f"-http-addr={leader.address}:{HTTP}", leader.directory / "saved.snap"]
    done = subprocess.run(command, capture_output=True, text=True, env=ENVIRONMENT)
    if done.returncode:
        raise Failure(f"snapshot {what}: {done.stderr}")


def steps_of_all(fleet: Fleet) -> dict[str, dict[float, int]]:
    time.sleep(0.6)  # an agent polls its server process at most twice a second
    return {loop: steps for node in fleet.servers for loop, steps in steps_of(node).items()}


def judge_steps(
    what: str, do: Callable[[Fleet, Node], None], fleet: Fleet, leader: Node, options: argparse.Namespace, to: Verdicts
) -> None:
    """Check the steps of all event loops during an operation against the limit."""
    bar = 5.0 if options.keys <= SMALL else 25.0
    fewest: dict[str, int] = {}
    for n in range(options.snapshots):
        before = steps_of_all(fleet)
        began = time.monotonic()
        do(fleet, leader)
        took_s = time.monotonic() - began
        after = steps_of_all(fleet)
        steps = {loop: between(before[loop], after[loop]) for loop in after}
        print(f"\n{what} ({n + 1}): {took_s:.1f} s")
        show(steps)
        for loop, histogram in steps.items():
            over = sum(count for bound, count in histogram.items() if bound > bar)
            fewest[loop] = min(over, fewest.get(loop, over))
        if not any(fewest.values()):
            break
    text = ", ".join(f"{n} in {loop}" for loop, n in fewest.items() if n) or "0"
    to.add(f"steps over {bar:g} ms while {what} (best of {n + 1})", text, "0", not any(fewest.values()))
    to.add("  the last time that took", f"{took_s:.2f} s")


def judge_new_disk(fleet: Fleet, leader: Node, keys: int, verdicts: Verdicts) -> None:
    follower = next(s for s in fleet.servers if s is not leader)
    node_id = (follower.data_dir / "node-id").read_text().strip()
    follower.kill()
    eventually("it is removed", 20, lambda: done(leader, "DELETE", f"peer?id={node_id}"))
    shutil.rmtree(follower.data_dir)
    wanted = int(leader.samples()["consul_server_index", ""])
    began = time.monotonic()
    follower.start()
    eventually("it is admitted", 30, lambda: done(leader, "POST", f"peer?name={follower.name}"), every_s=0.05)
    admitted = time.monotonic()
    eventually(
        "it has caught up", 120, lambda: follower.samples().get(("consul_server_index", ""), 0) >= wanted, every_s=0.05
    )
    caught_up = time.monotonic()
    follower.tree()
    what = "a follower with a new disk: from its start until it has all"
    took_s = caught_up - began
    if keys <= SMALL:
        verdicts.most(what, took_s, CAUGHT_UP_S)
    else:
        verdicts.add(what, f"{took_s:.2f} s")
    verdicts.add("  of which after it was admitted", f"{caught_up - admitted:.2f} s")
    verdicts.add("  snapshots that it installed", str(number(follower, "snapshots_installed")))


def done(at: Node, method: str, what: str) -> bool:
    status, body, _ = at.ask(method, f"/v1/operator/raft/{what}", b"" if method == "POST" else None)
    if status != 200:
        raise Failure(f"{status} {body.decode(errors='replace')[:200]}")
    return True


def judge_memory(fleet: Fleet, verdicts: Verdicts) -> None:
    for node in fleet.servers:
        peak = number(node, "log_bytes_peak")
        bound = number(node, "log_bytes_max")
        verdicts.add(
            f"{node.name}: the log in memory, peak",
            f"{peak / 2**20:.1f} MiB (server process: RSS {rss_mb(node.server_pid()):.0f} MB)",
            f"≤ {bound / 2**20:.0f} MiB",
            peak <= bound,
        )


def main() -> int:
    arguments = parser(__doc__)
    arguments.add_argument("--keys", type=int, default=100_000)
    arguments.add_argument("--value", type=int, default=100, help="bytes")
    arguments.add_argument("--snapshots", type=int, default=3, help="how often it is measured at most")
    options = arguments.parse_args()
    ENVIRONMENT["ROSTRA_LOOP_TICK_MS"] = "1"

    def run() -> int:
        verdicts = Verdicts(f"Snapshots of {options.keys} keys")
        with Fleet(clients=0, keep=options.keep, prefix=options.network, first=51, log_level="info") as fleet:
            leader = eventually("one leader", 20, fleet.leader)
            took_s = fill(leader, options)
            print(f"{options.keys} keys written in {took_s:.1f} s", flush=True)
            for node in fleet.servers:
                index = int(leader.samples()["consul_server_index", ""])
                eventually(
                    f"{node.name} has them", 60, lambda n=node, i=index: n.samples()["consul_server_index", ""] >= i
                )
            if fleet.leader() is not leader:
                raise Failure("another server leads now")
            judge_steps("a snapshot is saved", save, fleet, leader, options, verdicts)
            judge_steps("it is restored", restore, fleet, leader, options, verdicts)
            judge_steps("servers take snapshots of their own", take, fleet, leader, options, verdicts)
            sizes = [number(node, "snapshot_bytes") for node in fleet.servers]
            verdicts.add("size of a snapshot", f"{max(sizes) / 2**20:.1f} MiB")
            judge_new_disk(fleet, leader, options.keys, verdicts)
            judge_memory(fleet, verdicts)
        return verdicts.finish()

    return guarded(run, within_s=300 + options.keys / 2000)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (http.client.HTTPException, json.JSONDecodeError) as e:
        sys.exit(f"failed: {e!r}")
