"""Runs the clients' calls in threads, and records what they see."""

import http.client
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from tests.programs.migration.hosts import Host, wait_until

#: The limit for a write's duration and for a watcher's delay.
LIMIT_S = 3.0


@dataclass(frozen=True)
class Call:
    step: str
    began: float
    ended: float
    error: str

    @property
    def duration_s(self) -> float:
        return self.ended - self.began


@dataclass
class Activity:
    name: str
    host: Host
    is_write: bool
    calls: list[Call] = field(default_factory=list)
    may_fail: bool = False
    has_ended: bool = False
    #: The periods in which calls may fail.
    outages: list[tuple[float, float]] = field(default_factory=list)

    def has_succeeded_since(self, moment: float) -> bool:
        return bool(self.calls) and self.calls[-1].began > moment and not self.calls[-1].error

    def unexpected_failures(self) -> list[Call]:
        return [
            call
            for call in self.calls
            if call.error and not any(call.ended > began and call.began < ended for began, ended in self.outages)
        ]


class Record:
    def __init__(self) -> None:
        self.step = "start"
        self.activities: list[Activity] = []
        #: Violations of safety, which no fault and no busy machine can excuse.
        self.violations: list[str] = []
        #: From the way back until the next cut-over, LockIndex may return to Consul's lower value.
        self.is_going_back = False
        self._began = time.monotonic()
        self._stopped = threading.Event()

    def say(self, text: str) -> None:
        print(f"{time.monotonic() - self._began:6.1f} s  {text}", flush=True)

    def begin(self, step: str) -> None:
        self.step = step
        self.say(step)

    def require(self, holds: object, violation: str) -> None:
        if not holds:
            self.violations.append(f"{self.step}: {violation}")
            self.say(f"VIOLATION: {violation}")

    def repeat(
        self, name: str, host: Host, every_s: float, function: Callable[[], object], *, is_write: bool = False
    ) -> Activity:
        """Call `function` on a host until `stop`. With `is_write`, LIMIT_S applies to each call."""
        activity = Activity(f"{name} on {host.name}", host, is_write)
        self.activities.append(activity)
        host.call(threading.Thread(target=self._repeat, args=(activity, every_s, function), daemon=True).start)
        return activity

    def _repeat(self, activity: Activity, every_s: float, function: Callable[[], object]) -> None:
        error = ""
        while not self._stopped.wait(max(every_s, 0.2 if error else 0)) and not activity.has_ended:
            began = time.monotonic()
            try:
                function()
                error = ""
            except (AssertionError, OSError, http.client.HTTPException) as failure:
                if not (error or activity.may_fail or activity.has_ended or self._stopped.is_set()):
                    self.say(f"    {activity.name} failed: {failure!r:.300}")
                error = repr(failure)
            except Exception as failure:
                self.require(False, f"{activity.name} has stopped with {failure!r}")
                raise
            if not (activity.has_ended or self._stopped.is_set()):
                activity.calls.append(Call(self.step, began, time.monotonic(), error))

    def await_progress(self) -> None:
        """Wait until each activity has made a new call that succeeded."""
        now = time.monotonic()
        for activity in self.activities:
            wait_until(activity.name, lambda one=activity: one.has_ended or one.has_succeeded_since(now))

    def on(self, *hosts: Host) -> list[Activity]:
        return [activity for activity in self.activities if activity.host in hosts]

    @contextmanager
    def outage(self, activities: list[Activity]) -> Iterator[None]:
        """Allow these activities to fail during the block."""
        began = time.monotonic()
        for activity in activities:
            activity.may_fail = True
        yield
        for activity in activities:
            activity.may_fail = False
            activity.outages.append((began, time.monotonic()))

    def stop(self) -> None:
        self._stopped.set()

    def failures(self) -> list[str]:
        """Name the activities with unexpected failures, and those that never succeeded."""
        idle = [one for one in self.activities if not one.has_ended and all(call.error for call in one.calls)]
        return [f"{activity.name}: no call succeeded" for activity in idle] + [
            f"{failed[0].step}: {activity.name}: {len(failed)} calls failed, the first with {failed[0].error}"
            for activity in self.activities
            if (failed := activity.unexpected_failures())
        ]

    def slow_calls(self) -> list[str]:
        return [
            f"{call.step}: {activity.name} took {call.duration_s:.2f} s (limit {LIMIT_S:g} s)"
            for activity in self.activities
            for call in activity.calls
            if activity.is_write and call.duration_s > LIMIT_S
        ]

    def table(self) -> str:
        lines = [f"{'':32} calls  failed  unexpectedly  slowest"]
        for activity in self.activities:
            if calls := activity.calls:
                slowest = max(calls, key=lambda call: call.duration_s)
                failed = sum(bool(call.error) for call in calls)
                counts = f"{len(calls):5} {failed:7} {len(activity.unexpected_failures()):13}"
                lines.append(f"{activity.name:32} {counts}  {slowest.duration_s:5.2f} s ({slowest.step})")
        return "\n".join(lines)
