"""Schedules iterations (*turns*) of the Raft main loop in `driver.py`, merging repeated requests into one iteration."""

import asyncio
from collections.abc import Callable


class Turns:
    """Calls `on_turn` once in the next iteration of the event loop, however often `schedule` was called before."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.on_turn: Callable[[], None] = lambda: None
        self.is_scheduled = False

    def schedule(self) -> None:
        if not self.is_scheduled:
            self.is_scheduled = True
            self._loop.call_soon(self._run)

    def _run(self) -> None:
        self.is_scheduled = False
        self.on_turn()
