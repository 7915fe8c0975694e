"""Confirms that `rostra lock` still holds its lock, and moves its program's deadline with each confirmation."""

import time
from contextlib import suppress

from rostra.cli.errors import Failed
from rostra.cli.jobs.kept_program import KeptProgram
from rostra.cli.jobs.mutex import Lock, Semaphore

#: The lock counts as lost this long after its last confirmation. With the grace period, that fits into the time for
#: which servers of every supported release keep a lost lock closed.
UNCONFIRMED_S = 13.0
NOT_HELD = "this session no longer holds it"
_CONFIRM_EVERY_S = 2.0
_RETRY_S = 1.0


class Monitor:
    """Create it when the lock has just been confirmed, and call `run` in a daemon thread."""

    def __init__(self, mutex: Lock | Semaphore, program: KeptProgram, retries: int) -> None:
        self._mutex = mutex
        self._program = program
        self._retries = retries
        #: The monotonic time until which the program may run.
        self.held_until = time.monotonic() + UNCONFIRMED_S

    def run(self) -> None:
        if why := self._confirm_until_lost():
            self._program.stop(lost(why))
        while True:  # the session may have survived, and so may a process that cannot be ended
            time.sleep(_RETRY_S)
            with suppress(Failed):
                self._mutex.session.renew_if_due()

    def _confirm_until_lost(self) -> str:
        """Return why the lock is lost, or "" if the deadline has passed."""
        index = 0
        failures = 0
        while time.monotonic() < self.held_until:
            try:
                self._mutex.session.renew_if_due()
                # A response may have waited unread while this process was suspended.
                latest = time.monotonic() + _CONFIRM_EVERY_S
                rows, index = self._mutex.read(index, _CONFIRM_EVERY_S, consistent="")
            except Failed as e:
                failures += 1
                index = 0
                if failures > self._retries:
                    return str(e)
                time.sleep(_RETRY_S)
                continue
            failures = 0
            if not self._mutex.is_held(rows):
                return NOT_HELD
            self.held_until = min(time.monotonic(), latest) + UNCONFIRMED_S
            self._program.extend(self.held_until)
        return ""


def lost(why: str) -> str:
    return f"Lock lost ({why})"
