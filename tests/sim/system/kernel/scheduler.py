"""Virtual time, and the machines, processes and threads that run in it.

Code takes no time. Time passes only while all threads are blocked, and then jumps to the next event.
"""

import asyncio
import hashlib
import itertools
import math
import random
import traceback
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any

from greenlet import getcurrent, greenlet

#: The true time of day at the start of every run.
EPOCH_S = 2_000_000_000
#: How long a thread takes for one pass of its event loop on an idle machine.
PASS_S = 0.00002


class Machine:
    """A host's hardware and kernel. `sockets` and `disks` keep their state in it."""

    def __init__(self, name: str, address: str = "", site: str = "") -> None:
        self.name = name
        self.address = address
        self.site = site
        self.is_on = True
        self.has_address = True
        self.pass_s = PASS_S
        #: The speed of its clocks, relative to the true time.
        self.clock_rate = 1.0
        self.booted_at = 0.0
        self.wall_offset_s = 0.0
        self.processes: list[Process] = []
        self.bound: dict[object, Any] = {}
        self.disk: Any = None

    def __repr__(self) -> str:
        return self.name

    @property
    def is_overloaded(self) -> bool:
        return self.pass_s > PASS_S


class Process:
    """A process. A killed process keeps its threads, so that none of their `finally` blocks ever runs."""

    def __init__(self, machine: Machine, name: str) -> None:
        self.machine = machine
        self.name = name
        self.pid = next(kernel.pids)
        self.is_alive = True
        self.freezes = 0
        #: Whether one of the freezes is a SIGSTOP, which also stops the threads that are written in C.
        self.is_stopped = False
        #: When the thread of `faulthandler` ends the process.
        self.exits_at = math.inf
        self.threads: list[Thread] = []
        self.signal_handlers: dict[int, Any] = {}
        self.wakeup_fd = -1
        #: The values of the product's module variables, or None if the process runs no product code.
        self.module_state: Any = None
        self.local_objects: dict[int, object] = {}
        #: A stream that takes what the process prints, or None.
        self.output: Any = None
        #: These release what the process holds, when it ends.
        self.cleanups: list[Callable[[], object]] = []
        self.on_exit: Callable[[int], None] = lambda status: None
        self.on_notify: Callable[[str, list[Any]], None] = lambda message, passed: None
        self._postponed: list[tuple[Thread, int, bool]] = []
        machine.processes.append(self)

    def __repr__(self) -> str:
        return self.name

    def start_thread(self, work: Callable[[], object]) -> Thread:
        thread = Thread(self, work)
        self.threads.append(thread)
        thread.wake()
        return thread

    def end(self, status: int) -> None:
        """End the process at once. A negative status is the number of a signal. It does not return to the process."""
        if not self.is_alive:
            return
        self.is_alive = False
        self.machine.processes.remove(self)
        kernel.ended.append(self)
        for cleanup in self.cleanups:
            cleanup()
        self.on_exit(status)
        if kernel.thread is not None and kernel.process is self:
            kernel.hub.switch()

    def freeze(self) -> None:
        self.freezes += 1

    def stop(self) -> None:
        if not self.is_stopped:
            self.is_stopped = True
            self.freeze()

    def resume(self) -> None:
        """Deliver SIGCONT."""
        if self.is_stopped:
            self.is_stopped = False
            self.thaw()
            self.exit_if_due()

    def exit_if_due(self) -> None:
        if kernel.now >= self.exits_at and not self.is_stopped:
            self.end(1)

    def thaw(self) -> None:
        self.freezes -= 1
        postponed = self._postponed
        self._postponed = []
        for arguments in postponed:
            kernel.after(0, _resume, *arguments)


class Thread:
    def __init__(self, process: Process, work: Callable[[], object]) -> None:
        self.process = process
        self.ident = next(kernel.order)
        self.has_ended = False
        self.locals: dict[int, dict[str, object]] = {}
        self._work = work
        self._greenlet = greenlet(self._run, kernel.hub)
        self._ticket = self.ident  # names the current wait, so that the wake-ups of earlier ones are ignored
        self._is_woken = False

    def wake(self) -> None:
        """End the thread's current wait, if it has one."""
        if self._ticket and not self._is_woken:
            self._is_woken = True
            heappush(kernel.events, (kernel.now, next(kernel.order), _resume, (self, self._ticket, True)))

    def _run(self, _: object) -> None:
        try:
            self._work()
        except Exception:
            kernel.on_crash(self.process, traceback.format_exc())
        self.has_ended = True
        self.process.threads.remove(self)


class Kernel:
    def __init__(self) -> None:
        self.now = 0.0
        #: The clocks of the running process.
        self.monotonic_s = 0.0
        self.wall_s = float(EPOCH_S)
        self.events: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self.order = itertools.count(1)
        self.pids = itertools.count(5_000_000)  # above Linux's largest, so that none names a real process
        self.hub = getcurrent()
        self.thread: Thread | None = None
        self.process: Process = None  # type: ignore[assignment]
        self.ended: list[Process] = []
        self.rng = random.Random(0)
        #: Everything that two runs of one seed must have in common is added to it.
        self.digest = hashlib.sha256()
        self.is_stopped = False
        self.on_crash: Callable[[Process, str], None] = lambda process, trace: None
        self.load_module_state: Callable[[Process], None] = lambda process: None
        self.thread_locals: list[Any] = []

    def after(self, delay_s: float, callback: Callable[..., object], *arguments: object) -> None:
        """Call a function outside all threads. It must not block."""
        heappush(self.events, (self.now + delay_s, next(self.order), callback, arguments))

    def run(self) -> None:
        events = self.events
        while events and not self.is_stopped:
            self.now, _, callback, arguments = heappop(events)
            callback(*arguments)

    def read_clocks(self) -> None:
        machine = self.process.machine
        self.monotonic_s = (self.now - machine.booted_at) * machine.clock_rate
        self.wall_s = EPOCH_S + self.now * machine.clock_rate + machine.wall_offset_s


kernel = Kernel()
kernel.process = Process(Machine("simulator"), "simulator")


def block(timeout_s: float = math.inf) -> bool:
    """Block the running thread until it is woken, or until the timeout. Return whether it was woken."""
    thread = kernel.thread
    assert thread is not None, "only a simulated thread can block"
    process = thread.process
    until = kernel.now + timeout_s / process.machine.clock_rate + process.machine.pass_s
    if kernel.events and until < kernel.events[0][0] and not process.freezes:  # nothing else happens meanwhile
        kernel.now = until
        kernel.read_clocks()
        return False
    thread._ticket = next(kernel.order)
    if until < math.inf:
        heappush(kernel.events, (until, thread._ticket, _resume, (thread, thread._ticket, False)))
    thread._greenlet = getcurrent()  # the product has greenlets of its own
    loop, task = _leave_asyncio()
    is_woken = kernel.hub.switch()
    asyncio._set_running_loop(loop)
    if task:
        asyncio._enter_task(loop, task)
    return is_woken


def _leave_asyncio() -> tuple[Any, Any]:
    """Clear and return the running loop and task, which asyncio keeps for each real thread."""
    loop = asyncio._get_running_loop()
    task = loop and asyncio.current_task(loop)
    if task:
        asyncio._leave_task(loop, task)
    asyncio._set_running_loop(None)
    return loop, task


def sleep(duration_s: float) -> None:
    until = kernel.monotonic_s + duration_s
    while block(max(0.0, until - kernel.monotonic_s)):
        pass


def _resume(thread: Thread, ticket: int, is_woken: bool) -> None:
    process = thread.process
    if ticket != thread._ticket or not process.is_alive:
        return
    if process.freezes:
        process._postponed.append((thread, ticket, is_woken))
        return
    thread._ticket = 0
    thread._is_woken = False
    kernel.thread = thread
    kernel.process = process
    kernel.read_clocks()
    if process.module_state is not None:
        kernel.load_module_state(process)
        for local in kernel.thread_locals:
            local.load(thread)
    thread._greenlet.switch(is_woken)
    kernel.thread = None
    if not process.is_alive:  # it has ended itself, perhaps in a task
        _leave_asyncio()
