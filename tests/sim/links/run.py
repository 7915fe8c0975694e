"""Runs seeds of a scenario with several sites: "faults" (`scenario.py`) or "procedures" (`procedures.py`).

In the scenario "migration" (`../migration/`), the other site is Consul.

python -m tests.sim.links.run --seeds 100            seeds 0 to 99
python -m tests.sim.links.run --seed 17              seed 17 again, with a trace of what happened
python -m tests.sim.links.run --seeds 100 --seed 17 --scenario procedures
"""

import argparse
import gc
import hashlib
import itertools
import multiprocessing
import random
import sys
import time
import traceback
import warnings
from collections import Counter, deque
from functools import partial
from types import SimpleNamespace
from typing import Any

from rostra.agent.cluster.caching import row_set
from rostra.agent.cluster.sites import remote_results
from rostra.agent.migration import home
from rostra.runtime.concurrency import slices
from rostra.runtime.observability import log as logging
from rostra.server.backup import rebuild
from rostra.server.federation.imports import export_feed, importer
from rostra.server.federation.link import channel, handshake, own_site, site_card
from rostra.server.federation.primary import promotion
from rostra.server.federation.replication import plan, protocol, secondary, source
from rostra.server.methods import restore
from rostra.server.node import watches
from tests.sim.links.procedures import Procedures
from tests.sim.links.scenario import Scenario
from tests.sim.migration.scenario import Migration
from tests.sim.run import WORKERS, Outcome, VirtualTime, no_collections, trace_writer, virtual
from tests.sim.server import EPOCH_S
from tests.sim.world import World

SCENARIOS: dict[str, Any] = {"faults": Scenario, "procedures": Procedures, "migration": Migration}
#: Parts of the log messages with which the product reports an error that it has survived, but that is a bug here.
_DEFECTS = ("unexpected error", "unforeseen", "violated the protocol", "callback failed", "crashed", "malformed")


def run_seed(seed: int, name: str = "faults", *, trace: int = 0) -> Outcome:
    """Run one seed, and keep the last `trace` lines."""
    started = time.process_time()
    world = World(seed)
    random_state = random.getstate()
    if trace:
        world.trace = deque(maxlen=trace)
    with no_collections(), virtual(world, *_patches(world)), warnings.catch_warnings():
        random.seed(seed)  # for the jitter of backoffs
        warnings.simplefilter("ignore", RuntimeWarning)  # coroutines that a crash kept from beginning
        scenario = SCENARIOS[name](world, seed)
        try:
            scenario.play()
        except Exception:
            world.violated("no exceptions", f"in the simulator: {traceback.format_exc()}")
        outcome = _outcome(seed, world, scenario)
        outcome.program += f" --scenario {name}"
        scenario.clear()
    random.setstate(random_state)
    outcome.cpu_s = time.process_time() - started
    return outcome


def _outcome(seed: int, world: World, scenario: Scenario) -> Outcome:
    counts = scenario.oracle.counts
    digest = hashlib.blake2b(repr((world.events, world.now, world.chance.random())).encode(), digest_size=8)
    for site in scenario.sites.values():
        counts.update({name: count for name, count in site.counts.items() if name.startswith(("fault", "snapshots"))})
        counts["repeated in the log"] += site.oracle.repeated
        digest.update(b"".join(site.oracle.entries))
    invariant, detail = world.violation or ("", "")
    return Outcome(
        seed=seed,
        invariant=invariant,
        detail=detail,
        trace=list(world.trace or ()),
        digest=digest.hexdigest(),
        virtual_s=world.now,
        faults=scenario.fault_count,
        counts=counts,
        program="tests.sim.links.run",
    )


def _patches(world: World) -> list[tuple[Any, str, Any]]:
    """Return the patches that take TLS, the real clock and other sources of randomness out of federation."""
    numbers = itertools.count()
    write_trace = trace_writer(world)

    def by_age(self: object) -> int:
        """Hash an object by a serial number instead of its address, so that sets have a reproducible order."""
        return vars(self).setdefault("serial_number", next(numbers))

    def write(self: Any, level: str, event: str, fields: Any) -> None:
        write_trace(self, level, event, fields)
        if any(part in f"{event} {fields}" for part in _DEFECTS):
            world.violated("no exceptions", f"{event}: {fields}")

    return [
        (own_site, "create_link_ca", lambda: (f"link CA {next(numbers)}", "its key")),
        (own_site, "issue_link_certificate", lambda lineage, key: ""),
        (own_site, "link_context", lambda *_, **__: None),
        (own_site, "hash_of", str),
        (site_card, "is_link_ca", bool),
        (handshake, "server_name_in", bytes.decode),
        (channel, "time", VirtualTime),
        (home, "time", VirtualTime),
        (row_set, "time", VirtualTime),
        (remote_results, "time", VirtualTime),
        (slices, "clock", VirtualTime.perf_counter),
        (importer, "uuid", SimpleNamespace(uuid4=lambda: f"import {next(numbers)}")),
        (secondary, "uuid", SimpleNamespace(uuid4=lambda: f"stream {next(numbers)}")),
        (promotion, "uuid", SimpleNamespace(uuid4=lambda: f"federation-{next(numbers)}")),
        (restore, "uuid", SimpleNamespace(uuid4=lambda: f"upload {next(numbers)}")),
        (rebuild, "time", SimpleNamespace(time=lambda: EPOCH_S + world.now)),
        (rebuild, "_EPOCH_MS", int(1000 * EPOCH_S) - 10**9),
        (source.Feed, "__hash__", by_age),
        (export_feed._Listener, "__hash__", by_age),
        (watches.SharedWatch, "__hash__", by_age),
        # Scale the limit down, so that a small run has batches of several transactions.
        (plan, "CHUNK_ROWS", 3),
        (protocol, "CHUNK_ROWS", 3),
        (logging, "_threshold", logging.LEVELS["debug" if world.trace is not None else "warn"]),
        (logging.Log, "write", write),
    ]


def _work(name: str, seed: int) -> Outcome:
    warnings.simplefilter("ignore", RuntimeWarning)
    gc.disable()  # the process ends before its garbage matters
    return run_seed(seed, name)


def run_many(scenario: str, seeds: range, workers: int) -> int:
    """Run the seeds and print totals. Return the exit status, which is 0 if none failed."""
    outcomes: list[Outcome] = []
    totals: Counter[str] = Counter()
    with multiprocessing.get_context("fork").Pool(workers, maxtasksperchild=8) as pool:
        for outcome in pool.imap_unordered(partial(_work, scenario), seeds):
            outcomes.append(outcome)
            if outcome.invariant:
                print(outcome.report(), flush=True)
    recovery_ms = sorted(outcome.counts.pop("ms to recover", 0) for outcome in outcomes)
    for outcome in outcomes:
        totals.update(outcome.counts)
    print(
        f"\n{len(seeds)} seeds from {seeds.start} on: {sum(one.cpu_s for one in outcomes):.0f} s of CPU,"
        f" {sum(one.virtual_s for one in outcomes):.0f} virtual seconds, {sum(one.faults for one in outcomes)} faults"
    )
    if any(recovery_ms):
        print(f"recovery after healing: median {recovery_ms[len(recovery_ms) // 2]} ms, worst {recovery_ms[-1]} ms")
    for name, count in sorted(totals.items()):
        print(f"  {count:>10}  {name}")
    failures = [outcome for outcome in outcomes if outcome.invariant]
    print(f"{len(failures)} failed" + "".join(f"\n  seed {one.seed}: {one.invariant}" for one in failures))
    return 1 if failures else 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.links.run")
    parser.add_argument("--scenario", choices=SCENARIOS, help="default: each in turn")
    parser.add_argument("--seeds", type=int, default=0)
    parser.add_argument("--seed", type=int, default=None)
    parser.add_argument("--workers", type=int, default=WORKERS)
    parser.add_argument("--lines", type=int, default=100_000)
    options = parser.parse_args()
    return max(_run(name, options) for name in SCENARIOS if options.scenario in (None, name))


def _run(scenario: str, options: argparse.Namespace) -> int:
    if options.seed is None or options.seeds > 1:
        first = options.seed or 0
        return run_many(scenario, range(first, first + (options.seeds or 100)), options.workers)
    outcome = run_seed(options.seed, scenario, trace=options.lines)
    print("\n".join(outcome.trace))
    print(f"digest {outcome.digest}, {outcome.virtual_s:.3f} s, {outcome.cpu_s:.2f} s of CPU, {outcome.counts}")
    print(f"VIOLATION of {outcome.invariant!r}: {outcome.detail}" if outcome.invariant else "nothing was broken")
    return 1 if outcome.invariant else 0


if __name__ == "__main__":
    sys.exit(main())
