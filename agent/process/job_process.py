"""Supervises the child process that runs this agent's `watches` and `rostra exec` jobs.

The child, `cli/jobs/handlers.py`, is a client of the HTTP API, so no handler blocks the agent's event loop. It runs
only while watches or remote exec are configured.
"""

import asyncio
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from rostra.agent.cluster.access.tokens import Tokens
from rostra.agent.config import Config
from rostra.runtime.concurrency.tasks import TaskExited, Tasks, wait_at_most
from rostra.runtime.observability import log as logging
from rostra.runtime.process.lifeline import LifelineClosed, child_process

log = logging.get("agent.handlers")

COMMAND = (sys.executable, "-P", "-m", "rostra.cli.jobs.handlers")
STOP_WITHIN_S = 1.0
#: How long changed watches wait for running event handlers, which would not get their events again.
FINISH_WITHIN_S = 600.0


class Handlers:
    """Supervisor of the child process. `http_addr` is this agent's URL, such as `http://127.0.0.1:8500`."""

    def __init__(self, http_addr: str, tokens: Tokens) -> None:
        self._tokens = tokens
        self._http_addr = http_addr
        self._tasks = Tasks("agent.handlers")
        self._running: asyncio.Task[None] | None = None
        self._settings: dict[str, Any] = {}
        #: For each watch, the `LTime` of the last event that its handler got. It outlives the child process.
        self._delivered: list[int] = []
        self._last_delivered = 0  # to any handler; a new watch continues from there
        self._handling: set[int] = set()  # the watches whose handlers are running with events
        self._idle = asyncio.Event()
        self._deferred: asyncio.Task[None] | None = None

    def follow(self, config: Config) -> None:
        """Start, restart or stop the child process to match `config`."""
        settings = {
            "http_addr": self._http_addr,
            "node": config.node_name,
            "watches": [definition.value for definition in config.watches],
            "remote_exec": not config.disable_remote_exec,
            # A blocking query keeps its token, so one that began without a token would miss jobs for a minute.
            "exec_has_token": not config.disable_remote_exec and bool(self._tokens.default),
        }
        if self._deferred is not None:
            self._deferred.cancel()
            self._deferred = None
        if settings == self._settings or self._tasks.stopped:
            return
        if self._handling and settings["remote_exec"] == self._settings["remote_exec"]:
            log.info("changed watches will apply when the running event handlers have finished")
            self._deferred = self._tasks.start("apply changed watches", self._apply_when_idle(settings))
        else:
            self._apply(settings)

    async def _apply_when_idle(self, settings: dict[str, Any]) -> None:
        await wait_at_most(FINISH_WITHIN_S, self._idle.wait())
        self._apply(settings)

    def _abandon_handlers(self) -> None:
        for number in self._handling:
            name = self._settings["watches"][number].get("name", "")
            log.warn("event handler was interrupted, and will not get its events again", event_name=name)
        self._handling.clear()
        self._idle.set()

    def _apply(self, settings: dict[str, Any]) -> None:
        self._abandon_handlers()
        watches = settings["watches"]
        self._delivered = [self._position_of(watch, watches) for watch in watches]
        self._settings = settings
        if self._running is not None:
            self._running.cancel()
            self._running = None
        if settings["watches"] or settings["remote_exec"]:
            self._running = self._tasks.supervise("program of the handlers", partial(self._run_once, settings))

    def _position_of(self, watch: Mapping[str, Any], watches: Sequence[object]) -> int:
        """Return the `LTime` after which one of the new `watches` continues. An edited watch is found by its name."""
        replaced = []
        for previous, ltime in zip(self._settings.get("watches", ()), self._delivered):
            if previous == watch:
                return ltime
            if previous not in watches and previous["type"] == "event" and previous.get("name") == watch.get("name"):
                replaced.append(ltime)
        return max(replaced, default=self._last_delivered)

    async def stop(self) -> None:
        """Stop the child process and wait for it to exit."""
        await self._tasks.stop(STOP_WITHIN_S + 0.5)
        self._abandon_handlers()

    async def _run_once(self, settings: dict[str, object]) -> None:
        """Run the child process and relay its log. Raise TaskExited when it exits."""
        async with child_process(COMMAND, STOP_WITHIN_S) as child:
            await child.send(settings | {"delivered": self._delivered})
            try:
                while True:
                    match await child.receive():
                        case ["log", level, event, fields]:
                            log.write(level, event, fields)
                        case ["delivered", number, ltime]:
                            self._delivered[number] = ltime
                            self._last_delivered = max(self._last_delivered, ltime)
                            self._handling.add(number)
                            self._idle.clear()
                        case ["handled", number]:
                            self._handling.discard(number)
                            if not self._handling:
                                self._idle.set()
            except LifelineClosed:
                self._abandon_handlers()
                raise TaskExited(f"exit status {await child.wait()}") from None
