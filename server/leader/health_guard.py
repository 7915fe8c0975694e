"""The timer that expires old instance failures for the health guard.

When too many instances of a service fail at once, the health guard (`state/discovery/health_guard.py`) keeps some of
them in query results. To detect this, it counts the instance failures (*losses*) within a time window. When losses
become older than the window, the leader appends a command to the Raft log that expires them. Every server records when
it first saw each loss, so a change of leader does not delay the expiry.
"""

from collections import deque
from contextlib import suppress

from rostra.runtime.clocks.ticks import next_tick
from rostra.runtime.observability.log import RateLimited, get
from rostra.server.node.server_node import ServerNode
from rostra.server.state.discovery.health_guard import AgeLosses
from rostra.server.state.discovery.health_guard_decision import settings_of
from rostra.server.state.tables import Tables
from rostra.wire.errors import RostraError

log = get("guard")

#: The polling interval. A loss is noticed, and expired, up to one interval late.
LOOK_EVERY_S = 0.25
TELL_EVERY_S = 10.0


class Ages:
    """Tracks the age of instance failures (losses) on this server's clock. A loss may expire late, but never early."""

    def __init__(self) -> None:
        self._seen: deque[tuple[float, int]] = deque()  # (when, the newest loss then), oldest first
        self._newest = self._over = 0

    def due(self, tables: Tables, now: float) -> AgeLosses | None:
        """Return the Raft command that expires the instance failures older than the health guard's time window.

        Return None if no failure is that old.
        """
        losses = tables.losses_by_age
        seen = self._seen
        if losses and losses[-1][0] > self._newest:
            self._newest = losses[-1][0]
            seen.append((now, self._newest))
        window_s = settings_of(tables).window_ms / 1000
        while seen and now - seen[0][0] >= window_s:
            self._over = seen.popleft()[1]
        if not losses:
            return None
        oldest = losses[0][0]
        if oldest < tables.replaced.rows.get("", 0):  # from a restored state, so its age is unknown
            return AgeLosses(tables.replaced.rows[""] - 1)
        return AgeLosses(self._over) if oldest <= self._over else None


async def keep_guard(node: ServerNode) -> None:
    ages = Ages()
    told = RateLimited(log, TELL_EVERY_S)
    while True:
        await next_tick(LOOK_EVERY_S)
        due = await node.read(lambda tables: ages.due(tables, node.clock()), once=True)
        if not node.is_leader:
            continue
        if held := await node.read(lambda tables: len(tables.held)):
            told.warn(
                "too many instances of a service failed at once: the health guard keeps some in results",
                instances=held,
                hint="rostra operator guard status",
            )
        if due is not None:
            with suppress(RostraError):  # the next poll or the next leader retries
                await node.own_write(due, hold_s=2)
