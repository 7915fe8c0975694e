"""Commands from an agent to its built-in proxies, such as "list your connections", and the proxies' replies.

A proxy has no control port: it long-polls its agent for its configuration snapshot. To deliver a command, the agent
ends that long poll early and puts the command in a response header. The proxy sends its reply, called a report, in a
separate request. During a hot restart, both the old and the new process report.
"""

import asyncio
import uuid
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from typing import Any

from rostra.runtime.process.weak import weakly

#: A proxy that has not reported within this time is stopped.
REPORT_S = 3.0


@dataclass(eq=False)
class _Command:
    text: dict[str, object]
    taken: int = 0
    reports: list[dict[str, Any]] = field(default_factory=list)
    done: asyncio.Event = field(default_factory=asyncio.Event)


class ProxyCommands:
    """The commands for one proxy, which run one at a time."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = weakly(wake)
        self._turn = asyncio.Lock()
        self._looking = asyncio.Lock()  # at most one read-only command queues before one that closes connections
        self._open: _Command | None = None
        #: Whether a process that runs commands has asked for its snapshot.
        self.has_taker = False

    async def give(self, text: dict[str, object]) -> list[dict[str, Any]] | None:
        """Send a command to the proxy, and return the reply of each process that received the command.

        Return None if a reply is still missing after `REPORT_S` seconds.
        """
        command = _Command(text | {"ID": uuid.uuid4().hex})
        with suppress(TimeoutError):
            async with asyncio.timeout(REPORT_S), nullcontext() if text["End"] else self._looking, self._turn:
                self._open = command
                self._wake()
                try:
                    await command.done.wait()
                finally:
                    self._open = None
        return command.reports if command.done.is_set() else None

    def is_due(self, last_id: str | None) -> bool:
        """Return whether there is a command to deliver to a proxy process.

        `last_id` is the ID of the last command that the process ran, or None if the process does not support commands.
        """
        return last_id is not None and self._open is not None and self._open.text["ID"] != last_id

    def take(self, last_id: str | None) -> dict[str, object] | None:
        self.has_taker |= last_id is not None
        if self._open is None or not self.is_due(last_id):
            return None
        self._open.taken += 1
        return self._open.text

    def report(self, order_id: str, report: dict[str, Any]) -> None:
        """Record a process's report. A late report is dropped."""
        command = self._open
        if command is not None and command.text["ID"] == order_id and not command.done.is_set():
            command.reports.append(report)
            if len(command.reports) >= command.taken:
                command.done.set()
