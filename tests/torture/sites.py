"""`make torture-sites MINUTES=n`: three datacenters under load, with link cuts, leader kills and restarts.

    python -m tests.torture.sites [--minutes 30] [--seed N]

Each site has three servers in network namespaces, and the sites are 40 ms apart. dc1 is the primary, and dc3 can only
dial out. Clients at every site read and write the keys of every site, and change what the primary owns. Exit status 1
for any violation: an acknowledged write lost, a write applied twice or despite "not done", a history that is not
linearizable, a watch that misses its last change, or a secondary that does not converge. The run goes on until every
kind of fault has occurred. Logs of a failed run are kept.
"""

import argparse
import asyncio
import contextlib
import os
import random
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

from tests.support.isolation import INSIDE, enter_namespaces, prepare_namespace
from tests.support.network import between, one_way
from tests.support.processes import NotYet, Processes, eventually
from tests.torture import checker
from tests.torture.clients import Connection, Load, Lost, NeverSent, final_reads
from tests.torture.faults import LATE_ATTEMPTS
from tests.torture.history import DONE, NOT_DONE
from tests.torture.hosts import Host
from tests.torture.replicated import Changes, Watcher
from tests.torture.wan import PRIMARY, Site, Wan, missing_tools

NAMES = ("dc1", "dc2", "dc3")
DIALS_OUT_ONLY = "dc3"
ROUND_TRIP_MS = 40
#: How long the sites may take to work again after the last fault.
HEALS_S = 90.0
#: A run with fewer acknowledged writes a minute from one site to another proves nothing.
LEAST_WRITES = 10
#: The kinds of fault, with their relative frequencies.
CUTS = {"link cut": 1, "link cut one way": 1, "site cut off": 1}
RESTARTS = {"leader killed": 5, "server restarted": 3, "site killed": 1}


class Run:
    """One run: its sites, clients and faults, and what came of it."""

    def __init__(self, processes: Processes, rng: random.Random) -> None:
        self._rng = rng
        self._began = time.monotonic()
        hosts = {name: [f"{name}-s{n}" for n in (1, 2, 3)] for name in NAMES}
        self.wan = Wan(processes, hosts, ROUND_TRIP_MS)
        self.wan.refuse_inbound(DIALS_OUT_ONLY)
        self.sites = [Site(processes, self.wan, name, hosts[name], hosts[PRIMARY]) for name in NAMES]
        #: For each site, the hosts whose clients use it: a different server of every site.
        self._users = {name: [site.servers[at] for site in self.sites] for at, name in enumerate(NAMES)}
        self.loads = [
            Load(users, random.Random(rng.random()), name, self.note, datacenter=name, slowdown=5, bulk_every_s=4)
            for name, users in self._users.items()
        ]
        self.changes = Changes()
        self.watchers = [
            Watcher(host, name) for name in NAMES for site in self.sites if site.name != name for host in site.servers
        ]
        self.faults: Counter[str] = Counter()
        self.totals: Counter[str] = Counter()
        self.violations: list[str] = []

    def note(self, text: str) -> None:
        print(f"  {time.monotonic() - self._began:7.1f} s: {text}", flush=True)

    async def go(self, minutes: float) -> None:
        for site in self.sites:
            await asyncio.to_thread(site.start)
        await asyncio.to_thread(self._wait_linked)
        self.note("linked; faults begin")
        until = time.monotonic() + minutes * 60
        clients = [load.run(1) for load in self.loads]
        clients += [self.changes.run(site.servers[0], random.Random(self._rng.random())) for site in self.sites]
        running = asyncio.gather(*clients)
        watching = asyncio.gather(*(watcher.run() for watcher in self.watchers))
        beating = asyncio.gather(*(self._beat(site.servers[0]) for site in self.sites))
        await asyncio.gather(self._repeat(self._cut, CUTS, until), self._repeat(self._restart, RESTARTS, until))
        self.note("all faults are over")
        with self._violation("after the last fault"):
            await asyncio.to_thread(self._wait_linked)
        for client in (*self.loads, self.changes):
            client.ending = True
        beating.cancel()
        await running
        with self._violation("at the end"):
            await self._check_state(minutes)
        watching.cancel()
        await asyncio.gather(watching, beating, return_exceptions=True)
        self._check_histories()

    def _wait_linked(self) -> None:
        def linked() -> bool:
            for host in (host for site in self.sites for host in site.servers):
                states = {link["Name"]: link["State"] for link in host.get("/v1/links")}
                assert list(states.values()) == ["active"] * (len(NAMES) - 1), f"{host.name}: {states}"
                for name in NAMES:
                    assert host.get(f"/v1/status/leader?dc={name}")
            return True

        eventually("every site reaches every other", linked, HEALS_S, every_s=0.5)

    async def _beat(self, host: Host) -> None:
        connection = Connection(host)
        with contextlib.closing(connection):
            while True:
                await asyncio.sleep(1.0)
                with contextlib.suppress(Lost, NeverSent):
                    await connection.ask("PUT", "/v1/kv/beat", str(time.time()).encode(), timeout_s=10)

    # -- faults: one of the network and one of the processes at a time

    async def _repeat(
        self, inject: Callable[[str, random.Random], Awaitable[None]], kinds: dict[str, int], until: float
    ) -> None:
        """Inject random kinds until the given monotonic time, and then the kinds that have not occurred."""
        rng = random.Random(self._rng.random())
        while time.monotonic() < until:
            await asyncio.sleep(rng.uniform(4, 16))
            await inject(rng.choices(list(kinds), list(kinds.values()))[0], rng)
        for kind in list(kinds) * LATE_ATTEMPTS:
            if not self.faults[kind]:
                await asyncio.sleep(rng.uniform(4, 16))
                await inject(kind, rng)
        self.violations += [f"{kind}: never occurred" for kind in kinds if not self.faults[kind]]

    async def _cut(self, kind: str, rng: random.Random) -> None:
        a, b, c = rng.sample(NAMES, 3)
        text, pairs = {
            "link cut": (f"{a} and {b}", between([a], [b])),
            "link cut one way": (f"from {a} to {b}", one_way([a], [b])),
            "site cut off": (a, between([a], [b, c])),
        }[kind]
        for_s = rng.choice((0.5, 2, 4, 8, 15, 25)) * rng.uniform(0.8, 1.2)
        self.faults[kind] += 1
        self.note(f"{kind}: {text}, for {for_s:.1f} s")
        await asyncio.to_thread(self.wan.block, pairs)
        await asyncio.sleep(for_s)
        await asyncio.to_thread(self.wan.unblock, pairs)

    async def _restart(self, kind: str, rng: random.Random) -> None:
        site = rng.choice(self.sites)
        leader = await asyncio.to_thread(site.some_leader, rng)
        if kind == "leader killed" and leader is None:
            kind = "server restarted"
        victims = {"leader killed": [leader], "site killed": site.servers}.get(kind) or [rng.choice(site.servers)]
        self.faults[kind] += 1
        self.note(f"{kind}: {', '.join(host.name for host in victims)}")
        for host in victims:
            if kind == "server restarted":
                host.process.popen.send_signal(signal.SIGTERM)
                await asyncio.to_thread(host.process.popen.wait, 30)
            await asyncio.to_thread(host.kill)
        await asyncio.sleep(rng.uniform(0, 6))
        for host in victims:
            host.start()
        with self._violation(f"after {kind}"):
            for host in victims:
                await asyncio.to_thread(host.wait_up, 60)

    # -- checks

    @contextlib.contextmanager
    def _violation(self, when: str) -> Iterator[None]:
        try:
            yield
        except (NotYet, AssertionError, OSError) as e:
            self.violations.append(f"{when}: {e}")

    async def _check_state(self, minutes: float) -> None:
        firsts = [site.servers[0] for site in self.sites]
        self.totals["replicated objects"] = await asyncio.to_thread(
            eventually, "the secondaries converge", lambda: self.changes.converged(firsts), HEALS_S, 1.0
        )
        for host, load in zip(firsts, self.loads, strict=True):
            await final_reads(load, self._users[load.datacenter], self.note)
            self._check_ledger(host, load, minutes)

        def watched() -> bool:
            indexes = {name: host.ask("GET", "/v1/kv/beat").index for name, host in zip(NAMES, firsts, strict=True)}
            late = [f"{w.host.name} on {w.datacenter}" for w in self.watchers if w.index != indexes[w.datacenter]]
            assert not late, f"watchers missed the last change: {late}"
            return True

        await asyncio.to_thread(eventually, "every watcher is current", watched, 30, 0.5)
        self.totals["changes seen by watchers"] = sum(watcher.changes for watcher in self.watchers)
        self.violations += [violation for watcher in self.watchers for violation in watcher.violations]

    def _check_ledger(self, host: Host, load: Load, minutes: float) -> None:
        there = set(host.get(f"/v1/kv/{load.datacenter}-ledger?keys&consistent", timeout_s=30))
        lost = [key for key, outcome in load.ledger.items() if outcome == DONE and key not in there]
        undone = [key for key, outcome in load.ledger.items() if outcome == NOT_DONE and key in there]
        self.totals.update({"acknowledged writes lost": len(lost), 'done despite "not done"': len(undone)})
        self.violations += [f"lost: {key}" for key in lost] + [f'done despite "not done": {key}' for key in undone]
        done = Counter(key.split("/")[1] for key, outcome in load.ledger.items() if outcome == DONE)
        for user in self._users[load.datacenter]:
            if done[user.name] < LEAST_WRITES * minutes:
                self.violations.append(f"only {done[user.name]} writes from {user.name} to {load.datacenter} succeeded")

    def _check_histories(self) -> None:
        for key, ops in (item for load in self.loads for item in load.history.keys.items()):
            try:
                found = {"not linearizable": checker.check(ops), "applied twice": checker.versions(ops)}
            except checker.GaveUp as e:
                self.violations.append(f"{key}: not decided: {e}")
                continue
            stale = checker.stale_reads(ops)
            found["stale reads"] = checker.Violation(stale[0], "stale") if stale else None
            self.totals.update({"histories": 1} | {name: int(one is not None) for name, one in found.items()})
            self.violations += [f"{key}: {one.reason}\n    {one.op}" for one in found.values() if one is not None]

    def summary(self) -> str:
        def listed(counts: Counter) -> str:
            return ", ".join(f"{name} {n}" for name, n in sorted(counts.items()))

        outcomes = sum((load.history.outcomes for load in self.loads), Counter())
        ledger = Counter(outcome for load in self.loads for outcome in load.ledger.values())
        lines = [f"  faults {self.faults.total()}: {listed(self.faults)}"]
        for kind in sorted({kind for kind, _ in outcomes}):
            lines.append(f"  {kind}: {listed(Counter({o: n for (k, o), n in outcomes.items() if k == kind}))}")
        lines += [
            f"  once-written keys: {listed(ledger)}",
            f"  changes at the primary: {listed(self.changes.outcomes)}",
        ]
        return "\n".join([*lines, f"  {listed(self.totals)}", f"  violations {len(self.violations)}"])

    def keep(self, directory: Path) -> None:
        """Save the logs, and print the commonest errors."""
        directory.mkdir(parents=True, exist_ok=True)
        for host in (host for site in self.sites for host in site.servers):
            (directory / f"{host.name}.log").write_text(host.said())
        for text, n in sum((load.texts for load in self.loads), Counter()).most_common(20):
            print(f"  {n:6} times: {text}")
        print(f"  logs kept in {directory}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0])
    parser.add_argument("--minutes", type=float, default=30.0)
    parser.add_argument("--seed", type=int, default=int.from_bytes(os.urandom(4), "big"))
    parser.add_argument("--keep-logs", action="store_true", help="also if there is no violation")
    options = parser.parse_args()
    if INSIDE not in os.environ:
        print(f"cannot run: {missing_tools() or enter_namespaces('tests.torture.sites')}", file=sys.stderr)
        return 2
    prepare_namespace()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    print(f"three sites, {ROUND_TRIP_MS} ms apart, for {options.minutes:g} minutes; seed {options.seed}", flush=True)
    processes = Processes()
    is_clean = False
    run = Run(processes, random.Random(options.seed))
    try:
        asyncio.run(asyncio.wait_for(run.go(options.minutes), options.minutes * 60 + 600))
        is_clean = not run.violations
    finally:
        if options.keep_logs or not is_clean:
            run.keep(Path(tempfile.gettempdir()) / f"rostra-torture-{options.seed}")
        for site in run.sites:
            site.close()
        run.wan.close()
        processes.close()
    for violation in run.violations[:40]:
        print(f"VIOLATION: {violation}")
    print(run.summary())
    return 0 if is_clean else 1


if __name__ == "__main__":
    sys.exit(main())
