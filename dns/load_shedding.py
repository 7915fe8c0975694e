"""Load shedding for UDP sockets that receive queries faster than we can answer. It does no I/O.

When a socket's buffer is full, the kernel drops datagrams of all senders alike, so one flooding sender harms the
others. Reading a datagram is much cheaper than answering it. So if the buffer overflows repeatedly, only a fixed share
of each sender's datagrams is answered, and the rest are read and dropped until the buffer is empty. A single burst is
answered in full.
"""

from collections.abc import Callable, Hashable

from rostra.runtime.concurrency.token_bucket import TokenBucket

#: Replies per sender and window while shedding: at most 2,000 a second.
SHARE = 4
WINDOW_S = 0.002
#: Shedding starts after more windows than this have overflowed. The count decays by this much per second.
OVERFLOWS = 10


class Backlog:
    """The load shedder of one UDP socket.

    `look()` returns the bytes queued in the socket and the number of datagrams that the kernel has dropped so far.
    `clock()` returns seconds.
    """

    def __init__(self, look: Callable[[], tuple[int, int]], clock: Callable[[], float]) -> None:
        self._look = look
        self._clock = clock
        self._looked_at = clock()
        self._lost = look()[1]
        self._overflows = TokenBucket(rate=OVERFLOWS, burst=OVERFLOWS)
        self._heard: dict[Hashable, int] = {}
        self.is_behind = False

    def admits(self, sender: Hashable) -> bool:
        """Return whether to answer a datagram from this sender.

        `sender` must include the source port, so that clients on the same host are counted separately.
        """
        if (now := self._clock()) >= self._looked_at + WINDOW_S:
            self._begin_window(now)
        if not self.is_behind:
            return True
        heard = self._heard[sender] = self._heard.get(sender, 0) + 1
        return heard <= SHARE

    def _begin_window(self, now: float) -> None:
        waiting, lost = self._look()
        if lost != self._lost:
            self.is_behind |= self._overflows.borrow(now, debt_max_s=1.0) > 0
        self.is_behind &= waiting > 0
        self._looked_at = now
        self._lost = lost
        self._heard.clear()
