"""Ticks: periodic work waits for a multiple of its period on the clock, so that all such work shares its wake-ups.

A wake-up of an idle process costs more than most periodic work. Choose periods that divide each other. Pollers use
ticks. Work that needs a minimum pause, or that must not coincide among the processes of one host, uses its own timer.
"""

import asyncio
import time
from collections.abc import Callable

#: A timer may fire this early. Its tick has then begun, and must not be awaited again.
EARLY_S = 0.002
#: A thread is idle if it uses less than this share of a CPU.
IDLE_SHARE = 0.1


async def next_tick(period_s: float) -> None:
    """Sleep until the next multiple of `period_s`."""
    await asyncio.sleep(until_tick_s(period_s))


def until_tick_s(period_s: float, *, ago_s: float = 0.0) -> float:
    """Return the seconds until the first tick after the moment `ago_s` seconds ago; negative if it has passed."""
    since = asyncio.get_running_loop().time() - ago_s
    return period_s - (since + EARLY_S) % period_s + EARLY_S - ago_s


class Pace:
    """The pauses of work that is needed only in proportion to this thread's other work, such as garbage collection.

    A pause lasts `busy_s`. If the thread was idle since the previous pause began, it lasts until a tick of `idle_s`.
    """

    def __init__(self, busy_s: float, idle_s: float, cpu_clock: Callable[[], float] = time.thread_time) -> None:
        self._busy_s = busy_s
        self._idle_s = idle_s
        self._cpu_clock = cpu_clock
        self._cpu_s = cpu_clock()
        self._pause_s = 0.0

    def next_s(self) -> float:
        """Return the length of the pause that begins now."""
        cpu_s = self._cpu_clock()
        is_idle = cpu_s - self._cpu_s < IDLE_SHARE * self._pause_s
        self._cpu_s = cpu_s
        self._pause_s = until_tick_s(self._idle_s) if is_idle else self._busy_s
        return self._pause_s
