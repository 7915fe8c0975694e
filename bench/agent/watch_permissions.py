"""Measure the cost of a change to a server's watches, by the number of distinct permission sets among the watchers.

    python -m bench.agent.watch_permissions [--watchers 300] [--rights 10] [--instances 200] [--changes 300]

Runs in one process, with streams that count and discard their bytes, and prints the CPU time per change.
"""

import argparse
import asyncio
import sys
import time
from dataclasses import dataclass
from typing import Any

from rostra.acl.authorizer import Everything
from rostra.server.node.watches import Watches
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.discovery.health import ServiceInstances
from rostra.server.state.membership.cluster import Bootstrap
from rostra.server.state.store import Store
from rostra.wire.rpc import ServedStream
from tests.support.entries import encode_entry

TIMES_MAX = 1.5


@dataclass(frozen=True)
class Rights(Everything):
    """The permissions of one token. Two are equal if they have the same number."""

    number: int


class Sink:
    def __init__(self) -> None:
        self.connection = self
        self.streams: dict[int, ServedStream] = {}
        self.chunks_untaken = self.sent = 0

    def send(self, payload: bytes) -> None:
        self.sent += len(payload)


async def cost(options: argparse.Namespace, rights: int) -> float:
    """Return the CPU time per change in microseconds."""
    store = Store()
    sink = Sink()
    tasks: set[asyncio.Task[None]] = set()

    def spawn(work: Any) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        return task

    watches = Watches(store, spawn)

    def do(command: Any) -> None:
        _, touches, _ = store.apply_all((encode_entry(command, cluster_id="c"),))
        watches.applied(touches)

    def instance(n: int, port: int) -> Register:
        return Register(node=f"n{n}", address="10.0.0.1", service={"id": "w", "name": "web", "port": port})

    async def settled() -> None:
        for _ in range(8):
            await asyncio.sleep(0)

    do(Bootstrap("c", (), "dc1", "", ""))
    for n in range(options.instances):
        do(instance(n, 1))
    streams = [ServedStream(sink, n + 1) for n in range(options.watchers)]  # type: ignore[arg-type]
    for n, stream in enumerate(streams):
        watches.subscribe(ServiceInstances("web"), stream, Rights(n % rights))
    while watches.counts["watch_full_answers"] < options.watchers or watches.answers.under_way:
        await asyncio.sleep(0)
    began = time.process_time()
    for change in range(options.changes):
        for stream in streams:
            stream.credit = 8
        do(instance(change % options.instances, 2 + change))
        await settled()
    return (time.process_time() - began) / options.changes * 1e6


def main() -> int:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, default in (("watchers", 300), ("rights", 10), ("instances", 200), ("changes", 300)):
        arguments.add_argument(f"--{name}", type=int, default=default)
    options = arguments.parse_args()
    pairs = [(asyncio.run(cost(options, 1)), asyncio.run(cost(options, options.rights))) for _ in range(5)]
    one = min(a for a, _ in pairs)
    many = min(b for _, b in pairs)
    ok = many <= TIMES_MAX * one
    print(
        f"{options.watchers} watchers, one change: {one:.0f} µs with equal rights, {many:.0f} µs with {options.rights}"
        f" different ones: x {many / one:.2f}   ≤ x {TIMES_MAX}  {'ok' if ok else 'MISSED'}"
    )
    return 0 if ok else 1


if __name__ == "__main__":
    sys.exit(main())
