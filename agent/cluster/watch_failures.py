"""Tells a watch that is broken from one that only waits for the servers."""

from msgspec import Struct

from rostra.runtime.observability.tracebacks import describe
from rostra.wire.errors import BadRequest, Denied, NoLeader, RostraError, Timeout

#: A watch is broken after this many failures in a row. Each is followed by a longer pause.
FAILURES_MAX = 8


class WatchFailures(Struct):
    """The failures of a watch since its last result. `reason` is "" unless the watch is broken."""

    count: int = 0
    reason: str = ""

    def note(self, error: Exception) -> bool:
        """Return whether the error breaks the watch. Outages and refusals do not count."""
        if self.reason or isinstance(error, NoLeader | Timeout | Denied | BadRequest):
            return False
        self.count += 1
        if self.count >= FAILURES_MAX:
            self.reason = error.message if isinstance(error, RostraError) else describe(error)
        return bool(self.reason)
