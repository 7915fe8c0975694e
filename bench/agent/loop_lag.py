"""Measure event loop steps while a large service changes under many watchers.

    python -m bench.agent.loop_lag [--instances 1000] [--watchers 300] [--seconds 15] [--at c1,s2]

The cluster has three servers and a client agent. The watchers are blocking queries for the service's passing instances,
first at the client agent and then at a server's agent. One instance changes its health each second. The program prints
a histogram of the steps of every process, and the time until the first and the last watcher saw a change.

The limit only tells a response that is built in slices from one that is not. Because a busy machine also lengthens
steps, a measurement that exceeds it is made up to three times. Exits with 1 if a loop exceeds the limit every time.
"""

import argparse
import itertools
import json
import select
import socket
import subprocess
import sys
import time
from typing import Any

from bench.processes import ENVIRONMENT, Fleet, Node, Verdicts, eventually, guarded, parser

SERVICE = "big"
LIMIT_MS = 50.0
TRIES = 3
changes = itertools.count()  # shared by all measurements, because an identical registration changes nothing


# -- the watchers, a process of their own ---------------------------------------------------------------------------


class Watcher:
    """A connection that sends one blocking query after another and discards the bodies."""

    __slots__ = ("_head", "_left", "answers", "host", "index", "socket")

    def __init__(self, host: str, port: int) -> None:
        self.host = host
        self.socket = socket.create_connection((host, port))
        self.socket.setblocking(False)
        self.index = 0
        self.answers = 0
        self._head = b""
        self._left = 0

    def ask(self) -> None:
        path = f"/v1/health/service/{SERVICE}?passing&index={self.index}&wait=120s"
        self.socket.send(f"GET {path} HTTP/1.1\r\nHost: {self.host}\r\n\r\n".encode())

    def read(self, buffer: bytearray) -> bool:
        """Read from the socket. Return True if a response is complete and the next request has been sent."""
        if not self._left:
            try:
                self._head += self.socket.recv(65536)
            except BlockingIOError:
                return False
            head, mark, rest = self._head.partition(b"\r\n\r\n")
            if not mark:
                return False
            lines = head.split(b"\r\n")
            if b" 200 " not in lines[0]:
                raise RuntimeError(head.decode())
            fields = dict(line.lower().split(b": ", 1) for line in lines[1:])
            self.index = int(fields[b"x-consul-index"])
            self._left = int(fields[b"content-length"]) - len(rest)
            self._head = b""
        while self._left > 0:
            try:
                got = self.socket.recv_into(buffer)
            except BlockingIOError:
                return False
            if not got:
                raise RuntimeError("the agent closed a connection")
            self._left -= got
        self.answers += 1
        self.ask()
        return True


def watch(host: str, port: int, watchers: int) -> None:
    """Print a JSON line for each change: the times at which the first and the last watcher saw it."""
    all_of_them = {}
    poll = select.epoll()
    for _ in range(watchers):
        watcher = Watcher(host, port)
        all_of_them[watcher.socket.fileno()] = watcher
        poll.register(watcher.socket, select.EPOLLIN)
        watcher.ask()
    buffer = bytearray(1 << 20)
    answered = 0
    first = 0.0
    while True:
        for fd, _ in poll.poll():
            if all_of_them[fd].read(buffer):
                answered += 1
                first = first or time.monotonic()
                if answered == watchers:
                    print(json.dumps({"first": first, "last": time.monotonic()}), flush=True)
                    answered = 0
                    first = 0.0


# -- histograms -------------------------------------------------------------------------------------------------------

Buckets = dict[float, int]  # upper bound in ms → how many steps were not longer


def steps_of(node: Node) -> dict[str, Buckets]:
    """Return the step histograms of a node's agent and server process."""
    found: dict[str, Buckets] = {}
    for (name, labels), value in node.samples().items():
        bound = next((part[4:-1] for part in labels.split(",") if part.startswith('le="')), "")
        loop = {"consul_loop_step_bucket": "agent", "consul_server_steps_bucket": "server process"}.get(name)
        if loop and bound:
            found.setdefault(f"{node.name} {loop}", {})[float(bound)] = int(value)
    return found


def all_steps(fleet: Fleet) -> dict[str, Buckets]:
    return {loop: buckets for node in fleet.nodes.values() for loop, buckets in steps_of(node).items()}


def between(before: Buckets, after: Buckets) -> dict[float, int]:
    """Return the non-cumulative number of steps per bucket between two histograms."""
    out = {}
    below = 0
    for bound in sorted(after):
        upto = after[bound] - before.get(bound, 0)
        out[bound] = upto - below
        below = upto
    return out


def show(histograms: dict[str, dict[float, int]]) -> None:
    bounds = sorted({bound for histogram in histograms.values() for bound in histogram})
    used = [b for b in bounds if b <= 5 or any(h.get(b) for h in histograms.values())]
    print("  steps by length, ms  " + "".join(f"{'more' if b == float('inf') else f'≤{b:g}':>8}" for b in used))
    for loop, histogram in histograms.items():
        print(f"  {loop:<21}" + "".join(f"{histogram.get(b, 0) or '.':>8}" for b in used))


# -- the run ----------------------------------------------------------------------------------------------------------


def register(fleet: Fleet, instances: int) -> None:
    connection = fleet["s1"].socket(30)
    for i in range(instances):
        body = json.dumps(instance(i, "passing"))
        connection.sendall(
            f"PUT /v1/catalog/register HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
        )
        answer = connection.recv(4096)
        if b" 200 " not in answer[:20]:
            raise RuntimeError(answer.decode())
    connection.close()


def instance(i: int, status: str, output: str = "") -> dict[str, Any]:
    node = f"host-{i:04}"
    return {
        "Node": node,
        "Address": f"10.1.{i // 250}.{i % 250 + 1}",
        "Service": {
            "ID": f"{SERVICE}-{i}",
            "Service": SERVICE,
            "Port": 8000,
            "Tags": ["v1", "blue"],
            "Meta": {"n": str(i)},
        },
        "Checks": [
            {
                "CheckID": f"{SERVICE}-{i}",
                "Name": "http",
                "Status": status,
                "ServiceID": f"{SERVICE}-{i}",
                "Output": output,
            }
        ],
    }


def measure(fleet: Fleet, at: Node, options: argparse.Namespace) -> tuple[dict[str, int], list[tuple[float, float]]]:
    """Return the steps over the limit by loop, and when the first and the last watcher saw each change."""
    watchers = subprocess.Popen(
        [sys.executable, "-m", __spec__.name, "--be-the-watchers", at.address, str(options.watchers)],
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert watchers.stdout is not None
        watchers.stdout.readline()  # the first answers
        writer = fleet["s1"] if at.name != "s1" else fleet["s2"]
        lags: list[tuple[float, float]] = []
        before: dict[str, Buckets] = {}
        warm_up = 2
        for n in range(warm_up + options.seconds):
            if n == warm_up:
                before = all_steps(fleet)
                time.sleep(0.2)
            began = time.monotonic()
            change = next(changes)
            status = "critical" if change % 2 == 0 else "passing"
            writer.put("/v1/catalog/register", instance(change * 37 % options.instances, status, f"change {change}"))
            seen = json.loads(watchers.stdout.readline())
            if n >= warm_up:
                lags.append((seen["first"] - began, seen["last"] - began))
            time.sleep(max(0.0, began + 1.0 - time.monotonic()))
        time.sleep(0.6)  # an agent polls its server process at most twice a second
        after = all_steps(fleet)
    finally:
        watchers.kill()
        watchers.wait()
    histograms = {loop: between(before[loop], after[loop]) for loop in after}
    print(f"\n{options.watchers} watchers at {at.name}, {options.instances} instances, {len(lags)} changes")
    show(histograms)
    over = {loop: sum(n for bound, n in h.items() if bound > options.limit_ms) for loop, h in histograms.items()}
    return {loop: n for loop, n in over.items() if n}, lags


def judge(fleet: Fleet, at: Node, options: argparse.Namespace, verdicts: Verdicts) -> None:
    dirty, lags = measure(fleet, at, options)
    tries = 1
    while dirty and tries < TRIES:
        again, lags = measure(fleet, at, options)
        dirty = {loop: min(n, again[loop]) for loop, n in dirty.items() if loop in again}
        tries += 1
    text = ", ".join(f"{n} in {loop}" for loop, n in dirty.items()) or "0"
    verdicts.add(f"watchers at {at.name}: steps over {options.limit_ms:g} ms (measured {tries}x)", text, "0", not dirty)
    verdicts.add(
        f"watchers at {at.name}: change to first / last watcher",
        f"{max(a for a, _ in lags) * 1000:.0f} / {max(b for _, b in lags) * 1000:.0f} ms at most",
    )


def first_srv(at: Node, limit_ms: float) -> tuple[int, int]:
    """Return the number of records and of slow steps for an agent's first SRV query for the service."""
    before = steps_of(at)
    question = b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00" + b"".join(
        bytes([len(label)]) + label for label in (SERVICE.encode(), b"service", b"consul", b"")
    )
    question += b"\x00\x21\x00\x01"
    with socket.create_connection((at.address, 8600), 5) as tcp:
        tcp.sendall(len(question).to_bytes(2, "big") + question)
        size = int.from_bytes(tcp.recv(2, socket.MSG_WAITALL), "big")
        reply = tcp.recv(size, socket.MSG_WAITALL)
    answers = int.from_bytes(reply[6:8], "big")
    time.sleep(0.1)
    after = steps_of(at)
    over = sum(sum(n for b, n in between(before[loop], after[loop]).items() if b > limit_ms) for loop in after)
    return answers, over


def main() -> int:
    if "--be-the-watchers" in sys.argv:
        watch(sys.argv[-2], 8500, int(sys.argv[-1]))
        return 0
    arguments = parser(__doc__)
    arguments.add_argument("--instances", type=int, default=1000)
    arguments.add_argument("--watchers", type=int, default=300)
    arguments.add_argument("--seconds", type=int, default=15)
    arguments.add_argument(
        "--tick-ms", default="1", help="0: every turn of every loop, which keeps the processors busy"
    )
    arguments.add_argument("--limit-ms", type=float, default=LIMIT_MS, help="a step over this misses the bar")
    arguments.add_argument("--at", default="c1,s2", help="the agents that the watchers ask, one after the other")
    options = arguments.parse_args()
    ENVIRONMENT["ROSTRA_LOOP_TICK_MS"] = options.tick_ms

    def run() -> int:
        verdicts = Verdicts("Loop steps")
        with Fleet(keep=options.keep, prefix=options.network, log_level="warn") as fleet:
            register(fleet, options.instances)
            for node in fleet.nodes.values():
                eventually(
                    f"all instances at {node.name}",
                    60,
                    lambda node=node: len(node.get(f"/v1/catalog/service/{SERVICE}")) == options.instances,
                )
            for name in options.at.split(","):
                judge(fleet, fleet[name], options, verdicts)
            firsts = [first_srv(fleet[name], options.limit_ms) for name in ("s3", "s1", "s2")]
        fewest = min(over for _, over in firsts)
        verdicts.add(
            f"first SRV question ({firsts[0][0]} answers): steps over {options.limit_ms:g} ms, "
            f"fewest of {len(firsts)} agents",
            str(fewest),
            "0",
            fewest == 0,
        )
        return verdicts.finish()

    return guarded(run, within_s=300 + 6 * (options.seconds + 15) * len(options.at.split(",")))


if __name__ == "__main__":
    sys.exit(main())
