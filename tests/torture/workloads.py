"""Runs all workloads of a fleet, and judges each result against the promises. They use only public interfaces."""

import asyncio
import contextlib
import os
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from tests.support.processes import NotYet
from tests.torture.changes import Change, Place, changes
from tests.torture.fleet import REQUEST_ERRORS, SECONDARY, SERVERS, Fleet
from tests.torture.generated import GeneratedRequests
from tests.torture.keys import Keys
from tests.torture.locks import Locks
from tests.torture.probes import Probe, probes
from tests.torture.promises import CURRENT_S, STALL_S, Promise, Record
from tests.torture.reach import Reach
from tests.torture.replicated import Watcher

PROBE_PAUSE_S = (1.0, 2.5)
CHANGE_PAUSE_S = 3.0
GENERATED_PAUSE_S = 2.0
#: How long a change is awaited on a touched path, which delays the next change.
TOUCHED_WAIT_S = 2.0
POLL_S = 0.3
TICK_S = 0.1
#: Enough that waiting for one host never delays the work for another.
THREADS = 64
CONSUL = os.environ.get("ROSTRA_CONSUL_BIN", "")


class Workloads:
    """`record` is that of the current round. Its violations are ignored until the fleet has first worked."""

    def __init__(self, fleet: Fleet, seed: int) -> None:
        self.reach = Reach(SERVERS, SECONDARY)
        self.record = Record()
        self.outcomes: Counter[tuple[str, str]] = Counter()
        self._fleet = fleet
        self._ending = threading.Event()
        self._threads: list[threading.Thread] = []
        self._looks = ThreadPoolExecutor(THREADS)
        self._loop = asyncio.new_event_loop()
        self._loop.set_default_executor(ThreadPoolExecutor(THREADS))
        self._watchers = [Watcher(host, "dc1") for host in fleet.all_hosts]
        self._probes = list(probes(fleet, self.reach))
        self._changes = list(changes(fleet, self.reach, self._watchers))
        self._writing = {change.name: threading.Lock() for change in self._changes}
        #: By probe or change: when its latest finished attempt began, and its error.
        self._latest = {each.name: (0.0, "no result yet") for each in (*self._probes, *self._changes)}
        #: By subject: since when it has been breaking a promise without a pause.
        self._broken_since: dict[str, float] = {}
        self._generated = GeneratedRequests(fleet, seed)
        self.keys = Keys(fleet, self._loop)
        self.locks = Locks(fleet, random.Random(seed), consul=CONSUL)

    def start(self) -> None:
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        for coroutine in (self.locks.run(), *(watcher.run() for watcher in self._watchers)):
            asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        self.keys.start()
        self._in_thread(self._measure_stalls)
        for probe in self._probes:
            self._in_thread(self._repeat_probe, probe)
        for change in self._changes:
            self._in_thread(self._repeat_change, change)
        for send_next in self._generated.senders():
            self._in_thread(self._repeat_generated, send_next)

    def stop(self) -> None:
        async def cancel_all() -> None:
            tasks = asyncio.all_tasks() - {asyncio.current_task()}
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

        self._ending.set()
        asyncio.run_coroutine_threadsafe(cancel_all(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        for thread in self._threads:
            thread.join(CURRENT_S)

    @contextlib.contextmanager
    def without_writes(self) -> Iterator[None]:
        """Pause all writes whose loss would be a violation. Probes, watches and locks go on."""
        with contextlib.ExitStack() as stack:
            self.keys.stop()
            stack.callback(self.keys.start)
            self._check_keys()
            for lock in self._writing.values():
                stack.enter_context(lock)
            yield

    def problems(self, since: float) -> list[str]:
        """Return each probe and change that has not succeeded in an attempt that began after this monotonic time."""
        latest = self._latest.items()
        return [f"{name}: {error or 'no new result'}" for name, (began, error) in latest if error or began < since]

    def lasting_violations(self, for_s: float) -> set[str]:
        """Return the subjects that have been breaking a promise for this long, and still are."""
        return {subject for subject, since in list(self._broken_since.items()) if time.monotonic() - since > for_s}

    def check_histories(self) -> None:
        """Judge what the keys, the watches and the lock have seen since the previous call."""
        self.keys.stop()
        try:
            self._check_keys()
        finally:
            self.keys.start()
        for watcher in self._watchers:
            while watcher.violations:
                self.record.broke(Promise.DURABLE, f"the watch at {watcher.host}", watcher.violations.pop(0))

    def _check_keys(self) -> None:
        for subject, detail in self.keys.check():
            self.record.broke(Promise.DURABLE, subject, detail)
            self.keys.forget()

    # -- the oracles of probes and changes

    def _repeat_probe(self, probe: Probe) -> None:
        rng = random.Random(probe.name)
        while not self._ending.wait(rng.uniform(*PROBE_PAUSE_S)):
            began = time.monotonic()
            error = ""
            try:
                probe.attempt()
            except REQUEST_ERRORS as e:
                error = str(e) or repr(e)
            self._judge(probe.kind, probe.promise, probe.name, error, probe.is_spared(), began)
            self._latest[probe.name] = (began, error)

    def _repeat_change(self, change: Change) -> None:
        number = 0
        while not self._ending.wait(CHANGE_PAUSE_S):
            began = time.monotonic()
            try:
                with self._writing[change.name]:
                    description = change.make(number)
            except NotYet as e:
                self._latest[change.name] = (began, str(e))
                continue
            number += 1
            acknowledged = time.monotonic()
            waits = [
                self._looks.submit(self._wait_for, place, change, description, acknowledged) for place in change.places
            ]
            late = [place.name for place, wait in zip(change.places, waits, strict=True) if not wait.result()]
            self._latest[change.name] = (began, f"{description} does not apply at {', '.join(late)}" if late else "")

    def _repeat_generated(self, send_next: Callable[[], str]) -> None:
        while not self._ending.wait(GENERATED_PAUSE_S):
            self.outcomes["generated", send_next()] += 1

    def _wait_for(self, place: Place, change: Change, description: str, acknowledged: float) -> bool:
        """Return whether the change applied in time."""
        subject = f"{change.name} at {place.name}"
        while not self._ending.is_set():
            time.sleep(POLL_S)
            is_spared = place.is_spared()
            is_overdue = time.monotonic() - acknowledged > (CURRENT_S if is_spared else TOUCHED_WAIT_S)
            with contextlib.suppress(*REQUEST_ERRORS):
                if place.has_applied():
                    self._judge("changes", Promise.CURRENT, subject, "", True, acknowledged)
                    return True
            if is_overdue:
                error = f"{description} did not apply"
                self._judge("changes", Promise.CURRENT, subject, error, is_spared and place.is_spared(), acknowledged)
                break
        return False

    def _judge(self, kind: str, promise: Promise, subject: str, error: str, is_spared: bool, began: float) -> None:
        if error and is_spared:
            self.outcomes[kind, "failed"] += 1
            self._broken_since.setdefault(subject, began)
            self.record.broke(promise, subject, error)
        else:
            self.outcomes[kind, "failed on a touched path" if error else "succeeded"] += 1
            self._broken_since.pop(subject, None)

    def _measure_stalls(self) -> None:
        """Measure pauses of the machine. This thread also collects the lock's violations, with their times."""
        before = time.monotonic()
        while not self._ending.wait(TICK_S):
            now = time.monotonic()
            if now - before > STALL_S:
                self.record.stalled(now - before)
            before = now
            while self.locks.violations:
                self.record.broke(Promise.EXCLUSIVE, "the lock", self.locks.violations.pop(0))

    def _in_thread(self, work: Callable[..., None], *arguments: object) -> None:
        thread = threading.Thread(target=work, args=arguments, daemon=True)
        thread.start()
        self._threads.append(thread)
