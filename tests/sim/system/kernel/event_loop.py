"""asyncio's own event loop and transports on simulated sockets, and the delivery of signals."""

import asyncio
import math
import selectors
import signal
import sys
import types
from typing import Any

from tests.sim.system.kernel import sockets
from tests.sim.system.kernel.entropy import serial_hash
from tests.sim.system.kernel.scheduler import Process, Thread, block, kernel, sleep

_IGNORED_BY_DEFAULT = (signal.SIGCHLD, signal.SIGCONT, signal.SIGURG, signal.SIGWINCH)


class Selector(selectors.SelectSelector):
    def __init__(self) -> None:
        super().__init__()
        self._watched: dict[int, tuple[selectors.SelectorKey, sockets.Endpoint]] = {}
        self._noticed: dict[int, None] = {}  # the descriptors that may be ready, in a repeatable order
        self._waiter: Thread | None = None

    def register(self, fileobj: Any, events: int, data: object = None) -> selectors.SelectorKey:
        key = super().register(fileobj, events, data)
        endpoint = sockets.endpoint_of(key.fd)
        endpoint.watchers[key.fd] = self
        self._watched[key.fd] = key, endpoint
        self._noticed[key.fd] = None
        return key

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        key = super().unregister(fileobj)
        self._watched.pop(key.fd)[1].watchers.pop(key.fd, None)
        self._noticed.pop(key.fd, None)
        return key

    def modify(self, fileobj: Any, events: int, data: object = None) -> selectors.SelectorKey:
        self.unregister(fileobj)
        return self.register(fileobj, events, data)

    def notice(self, fd: int) -> None:
        self._noticed[fd] = None
        if self._waiter is not None:
            self._waiter.wake()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout == 0 or (self._noticed and self._ready()):
            block(0)  # a busy loop takes time too
        else:
            self._waiter = kernel.thread
            block(math.inf if timeout is None else timeout)
            self._waiter = None
            if kernel.process.machine.is_overloaded:
                sleep(0)
        return self._ready() if self._noticed else []

    def _ready(self) -> list[tuple[selectors.SelectorKey, int]]:
        ready = []
        for fd in list(self._noticed):
            key, endpoint = self._watched[fd]
            events = key.events & (endpoint.is_readable() | endpoint.is_writable() << 1)
            if events:
                ready.append((key, events))
            else:
                del self._noticed[fd]
        return ready


class Task(asyncio.Task):
    __hash__ = serial_hash


class Future(asyncio.Future):
    __hash__ = serial_hash


class Loop(asyncio.SelectorEventLoop):
    """An event loop whose sets of tasks and futures have a repeatable order."""

    def __init__(self) -> None:
        super().__init__(Selector())
        self.set_task_factory(lambda loop, coroutine, **options: Task(coroutine, loop=loop, **options))

    def create_future(self) -> Future:
        return Future(loop=self)

    def __del__(self) -> None:
        """Do nothing, because the loop of a killed process is never closed."""


def send_signal(process: Process, number: int) -> None:
    handler = process.signal_handlers.get(number, signal.SIG_DFL)
    if handler == signal.SIG_IGN or (handler == signal.SIG_DFL and number in _IGNORED_BY_DEFAULT):
        return
    if handler == signal.SIG_DFL:
        process.end(-number)
        return
    process.start_thread(lambda: handler(number, None))
    if process.wakeup_fd in sockets.descriptors:
        sockets.endpoint_of(process.wakeup_fd).write(bytes([number]))


def _set_handler(number: int, handler: Any) -> Any:
    previous = signal.getsignal(number)
    kernel.process.signal_handlers[number] = handler
    return previous


def _set_wakeup_fd(fd: int, **_: object) -> int:
    previous = kernel.process.wakeup_fd
    kernel.process.wakeup_fd = fd
    return previous


def _close_generator_later(generator: Any) -> None:
    if loop := asyncio._get_running_loop():
        loop.call_soon(loop.create_task, generator.aclose())


def install() -> None:
    asyncio.SelectorEventLoop = asyncio.events.new_event_loop = Loop
    sys.modules["uvloop"] = types.ModuleType("uvloop")
    sys.modules["uvloop"].Loop = Loop
    signal.signal = _set_handler
    signal.getsignal = lambda number: kernel.process.signal_handlers.get(number, signal.SIG_DFL)
    signal.set_wakeup_fd = _set_wakeup_fd
    signal.siginterrupt = lambda *_: None
    signal.pthread_sigmask = lambda *_: set()
    # These hooks belong to the real thread, so each loop would replace those of all others.
    sys.set_asyncgen_hooks(finalizer=_close_generator_later)
    sys.set_asyncgen_hooks = lambda *_, **__: None
