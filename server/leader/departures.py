"""The leader's duty of removing clients that stay away, and of ending their tokens (`membership/departure.py`)."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from functools import partial

from rostra.runtime.concurrency.slices import in_slices
from rostra.runtime.observability.conditions import Condition
from rostra.runtime.observability.log import get
from rostra.server.node.server_node import ServerNode
from rostra.server.state.access.token_holders import PRESENT, departing
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.resource import Pair
from rostra.server.state.engine.rows import MemberRow
from rostra.server.state.membership.departure import (
    CountAbsence,
    ForgetHolders,
    RemoveMember,
    SettleTokens,
    SuspendTokens,
)
from rostra.server.state.tables import Tables
from rostra.wire.values.durations import format_duration

log = get("leader")

ROUND_S = 1.0
#: How long a new leader lets agents reconnect before it counts or removes.
RECONNECT_S = 15.0
#: A longer time between two rounds is not counted: this server was suspended, or could not confirm its leadership.
GAP_MAX_S = 5.0
#: The longest interval between writes of the absence clock. A change of the leader loses at most this much.
COUNT_EVERY_S = 60.0
#: The number of members whose count starts in one round.
COUNTED_AT_ONCE = 256
#: The number of nodes that are suspended, removed or forgotten in one round.
ENDED_AT_ONCE = 32
#: The number of removed nodes that can get their tokens back.
REMEMBERED_MAX = 4096
#: How long they can. By then, a node's certificate has lapsed.
REMEMBERED_MS = 400 * 86_400_000
LONG_FAILED_MS = 3_600_000


def absent_ms(tables: Lookups, member: MemberRow) -> int:
    """Return for how long a client has been failed or left, on the absence clock."""
    return (tables.absence_clock.get("") or 0) - member.absent_since_ms if member.absent_since_ms else 0


async def long_failed(node: ServerNode, timeout_s: float) -> list[Condition]:
    """Return a warning if clients have been failed for long. It names none, because reading it needs no `node:read`."""
    ages_ms: list[int] = []
    async for members in in_slices(list(node.tables.members.rows.values())):
        failed = (absent_ms(node.tables, member) for member in members if member.status == "failed")
        ages_ms += [age_ms for age_ms in failed if age_ms >= LONG_FAILED_MS]
    count = len(ages_ms)
    if not count:
        return []
    problem = f"{count} {'node has' if count == 1 else 'nodes have'} been failed for more than an hour"
    remedy = "List them with `rostra members -status=failed`. Start them, run `rostra force-leave -prune NAME`, or "
    if timeout_s:
        remedy += f"wait for reconnect_timeout ({format_duration(round(timeout_s * 1e9))})."
    else:
        remedy += "set reconnect_timeout on the servers."
    return [Condition("failed nodes", problem, remedy, False, (max(ages_ms) - LONG_FAILED_MS) / 1000)]


class Departures:
    """`timeout_s` is `reconnect_timeout`, or 0 for never. `sign_of_life(member)` is "" if its agent has stopped."""

    def __init__(self, node: ServerNode, timeout_s: float, sign_of_life: Callable[[MemberRow], Awaitable[str]]) -> None:
        self._node = node
        self._default_ms = math.ceil(timeout_s * 1000)
        self._sign_of_life = sign_of_life
        self._term = -1
        self._round_at = -math.inf
        self._counts_from = math.inf
        self._uncounted_s = 0.0
        self._settled_restore = 0

    async def run_once(self) -> bool:
        """Run a round, at most every `ROUND_S`. Return whether a round was skipped, or a client is absent."""
        node = self._node
        if node.clock() - self._round_at < ROUND_S:
            return True
        self._measure()
        if node.tables.migration.rows:  # hosts and tokens are shared with Consul
            return False
        await self._settle_after_restore()
        absent: list[MemberRow] = []
        left: list[MemberRow] = []
        async for members in in_slices(list(node.tables.members.rows.values())):
            some = [member for member in members if member.status != "alive" and member.role == "client"]
            absent += some
            if some and len(left) < ENDED_AT_ONCE:
                left += await node.read(partial(_left_with_tokens, some))
        for member in await self._stopped(left):
            await node.own_write(SuspendTokens(member.name, member.modify_index), hold_s=2)
        if node.clock() >= self._counts_from:
            await self._remove_expired(absent)
            await self._count(absent)
        if forgotten := await node.read(_beyond_limits):
            await node.own_write(ForgetHolders(forgotten), hold_s=2)
        return bool(absent)

    def _measure(self) -> None:
        """Add the time since the last round. A new leader first gives the agents time to reconnect."""
        now = self._node.clock()
        term = self._node.raft.term if self._node.raft is not None else 0
        if term != self._term:
            self._term = term
            self._uncounted_s = 0.0
            self._counts_from = now + RECONNECT_S
        elif self._round_at >= self._counts_from and now - self._round_at <= GAP_MAX_S:
            self._uncounted_s += now - self._round_at
        self._round_at = now

    def _timeout_ms(self, member: MemberRow) -> float:
        return member.reconnect_timeout_ms or self._default_ms or math.inf

    async def _count(self, absent: list[MemberRow]) -> None:
        """Write the measured time to the Raft log, if anything depends on it."""
        counted = [member for member in absent if member.status == "failed" or self._timeout_ms(member) < math.inf]
        shortest_s = min(map(self._timeout_ms, counted), default=math.inf) / 1000
        if not counted and not await self._node.read(lambda tables: bool(tables.removed_holders)):
            self._uncounted_s = 0.0
        elif self._uncounted_s >= min(COUNT_EVERY_S, shortest_s / 20):
            new = [member.name for member in counted if not member.absent_since_ms]
            command = CountAbsence(int(self._uncounted_s * 1000), tuple(new[:COUNTED_AT_ONCE]))
            self._uncounted_s = 0.0  # first, so that a write with an unknown outcome does not count twice
            await self._node.own_write(command, hold_s=2)

    async def _remove_expired(self, absent: list[MemberRow]) -> None:
        node = self._node
        expired = [member for member in absent if absent_ms(node.tables, member) >= self._timeout_ms(member)]
        for member in await self._stopped(expired):
            if await node.own_write(RemoveMember(member.name, member.key_hash, member.modify_index), hold_s=2):
                timeout = format_duration(int(self._timeout_ms(member)) * 1_000_000)
                log.info("removed a node after its reconnect timeout", node=member.name, timeout=timeout)

    async def _stopped(self, members: list[MemberRow]) -> list[MemberRow]:
        """Return some of the members whose agents have stopped. One that has left may still be draining requests."""
        members = members[:ENDED_AT_ONCE]
        signs = await asyncio.gather(*map(self._sign_of_life, members))
        return [member for member, sign in zip(members, signs, strict=True) if not sign]

    async def _settle_after_restore(self) -> None:
        tables = self._node.tables
        restore = tables.replaced.get("") or 0
        if restore != self._settled_restore and (len(tables.holders.rows) or len(tables.suspended_tokens.rows)):
            await self._node.own_write(SettleTokens(), hold_s=2)
        self._settled_restore = restore


def _left_with_tokens(members: list[MemberRow], tables: Tables) -> list[MemberRow]:
    holders = ((member, departing(tables, member)) for member in members if member.status == "left")
    return [member for member, holder in holders if holder.state == PRESENT and holder.hashes]


def _beyond_limits(tables: Tables) -> tuple[Pair, ...]:
    """Return the removed holders that are too old, or too many."""
    excess = len(tables.removed_holders) - REMEMBERED_MAX
    oldest_ms = (tables.absence_clock.get("") or 0) - REMEMBERED_MS
    first = enumerate(tables.removed_holders.islice(0, ENDED_AT_ONCE))
    return tuple(key for position, (removed_ms, key) in first if position < excess or removed_ms < oldest_ms)
