"""The background tasks of a server, and the ways in which it exits. `server/run.py` explains the exit statuses."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import NoReturn

from rostra.runtime.concurrency.tasks import (
    EXIT_FAIL_STOP,
    Tasks,
)
from rostra.runtime.observability import log as logging
from rostra.wire.errors import NoLeader

log = logging.get("server")


EXIT_CANNOT = 1
EXIT_DAMAGED = 78


class Lifetime:
    """Owns the tasks of one server. `exit` ends the process at once with an exit status."""

    def __init__(self, exit: Callable[[int], object]) -> None:
        self.exit = exit
        self.tasks = Tasks("server")

    def spawn[T](self, coro: Coroutine[object, object, T]) -> asyncio.Task[T]:
        if self.tasks.stopped:
            coro.close()
            raise NoLeader("No cluster leader: this server is stopping")
        return self.tasks.start(getattr(coro, "__qualname__", "task"), coro)

    def fail(self, reason: str) -> NoReturn:
        """Fail-stop: exit at once, before anything incorrect is acknowledged."""
        log.err("fatal error; stopping", reason=reason)
        self.exit(EXIT_FAIL_STOP)
        raise SystemExit(EXIT_FAIL_STOP)  # reached only if a test has replaced `exit`
