"""The leader's duty of deleting expired ACL tokens.

A token is refused as soon as the clock says that it has expired, but deleted only when that is certain. It therefore
works again after a wrong clock is corrected.
"""

import math
from itertools import islice

from rostra.runtime.clocks.ticks import next_tick
from rostra.runtime.clocks.trusted_clock import is_in_future
from rostra.runtime.concurrency.slices import ESSENTIAL, in_slices
from rostra.server.node.server_node import ServerNode
from rostra.server.state.access.acl import DeleteTokens, last_expiry_ms
from rostra.server.state.federation.primary_owned import is_own_token

#: Expired tokens that are deleted in one round of the leader's duties.
ENDED_AT_ONCE = 64
#: The interval of the search for tokens that were created in the future.
SEARCH_S = 30.0
#: The interval at which each server looks for expired tokens that have not been deleted.
WATCHES_S = 0.5


async def end_expired_watches(node: ServerNode) -> None:
    """End this server's watches of expired tokens, in case their deletion is delayed or fails."""
    checked_ms = 0
    while True:
        expired_ms = last_expiry_ms(node.tables, node.wall_ms())
        if expired_ms > checked_ms and node.tokens is not None:
            node.tokens.cache.drop_expired(expired_ms)
            node.watches.permissions_changed()
        checked_ms = expired_ms
        await next_tick(WATCHES_S)


class TokenExpiry:
    def __init__(self, node: ServerNode) -> None:
        self._node = node
        self._search_at = -math.inf
        self._deadlines: dict[tuple[int, str], float] = {}  # (expiry, accessor) -> monotonic time

    async def run_once(self) -> None:
        node = self._node
        if node.trusted_clock.awaits_comparison or not node.tables.ends:
            return
        clock = node.trusted_clock.read()
        first = node.tables.ends.islice(0, ENDED_AT_ONCE)
        ended = tuple(accessor for ends_ms, accessor in first if ends_ms <= clock.earliest_ms)
        if not ended and node.clock() >= self._search_at:
            ended = await self._find_outlived(clock.earliest_ms)
            self._search_at = node.clock() + (0.0 if ended else SEARCH_S)
        if ended:
            await node.own_write(DeleteTokens(ended), hold_s=2)

    async def _find_outlived(self, earliest_ms: int) -> tuple[str, ...]:
        """Return tokens that were created in the future, and whose TTL has since passed on the monotonic clock."""
        node = self._node
        deadlines = {}
        async for some in in_slices(list(node.tables.ends), lane=ESSENTIAL):
            for key in some:
                row = node.tables.tokens.get(key[1])
                if row is None or not is_in_future(row.created_ms, earliest_ms) or row.expires_ms <= row.created_ms:
                    continue
                if not node.followed or is_own_token(node.tables, row):
                    deadlines[key] = self._deadlines.get(key, node.clock() + (row.expires_ms - row.created_ms) / 1000)
        self._deadlines = deadlines
        now = node.clock()
        return tuple(islice((key[1] for key, deadline in deadlines.items() if deadline <= now), ENDED_AT_ONCE))
