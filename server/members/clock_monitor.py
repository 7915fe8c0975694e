"""Compares this server's wall clock with those of the other servers, and reports a clock that cannot be trusted.

`runtime/clocks/trusted_clock.py` makes the decision. This module gives it the other servers' times, and the last time
that the previous process trusted. An outvoted leader transfers leadership, because it cannot maintain the CAs: OpenSSL
tests new certificates against the host's clock.
"""

import asyncio
import math
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from rostra.runtime.clocks.ticks import next_tick
from rostra.runtime.clocks.trusted_clock import JUMP_S, Reading, agree
from rostra.runtime.observability import conditions
from rostra.runtime.observability.log import get
from rostra.runtime.storage.damaged_files import read_expendable
from rostra.runtime.storage.files import write_durably
from rostra.server.node.server_node import ServerNode
from rostra.server.raft.configuration import Member
from rostra.server.raft.log import RaftLog
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import by_node_key, handle, method_table
from rostra.wire.caller import Caller
from rostra.wire.errors import RostraError
from rostra.wire.methods import NoArguments
from rostra.wire.methods.status import SERVER_TIME
from rostra.wire.values.durations import SECOND, format_duration

log = get("clock")

PART = "clock"
FILE_NAME = "last-time"
#: Set in a server's hello, because 0.7.0 calls the RPC method SERVER_TIME only then.
TELLS_TIME = "tells_time"
POLL_S = 1.0
FIRST_POLL_S = 0.1
ASK_S = 2.0
#: How long the time of a server that no longer responds is used, and how long the first comparison is awaited.
SAMPLE_S = 60.0
#: How long a leader is outvoted before it transfers leadership, and the pause between attempts.
TRANSFER_AFTER_S = 8.0
#: A server that was down for less than this does not report the gap.
USUAL_DOWNTIME_S = 86_400.0
_TIME_MS_MAX = 1 << 46
_SET_CLOCK = "Set the clock, and enable NTP: timedatectl set-ntp true"


class _Sample(NamedTuple):
    offset_s: float
    at: float  # monotonic time


class ClockMonitor:
    """Keeps the node's `TrustedClock` informed."""

    def __init__(self, node: ServerNode, directory: Path) -> None:
        self._node = node
        self._clock = node.trusted_clock
        self._path = directory / FILE_NAME
        self._samples: dict[Member, _Sample] = {}
        self._transfer_at = math.inf
        self._downtime_s = 0.0
        self.table = method_table(handle(SERVER_TIME, self._host_time, by_node_key))
        self._clock.awaits_comparison = True
        last_ms = read_expendable(self._path, _parse_time_ms, 32) or 0
        if 0 < last_ms < _TIME_MS_MAX:
            self._clock.resume(last_ms / 1000)
            self._downtime_s = self._clock.host_time() - last_ms / 1000

    async def keep_comparing(self, raft: RaftLog) -> None:
        node = self._node
        leaderless_at = node.clock()
        while True:
            others = [member for member in raft.members if member.id != node.node_id]
            await asyncio.gather(*map(self._sample, others))
            oldest = node.clock() - SAMPLE_S
            self._samples = {key: one for key, one in self._samples.items() if key in others and one.at > oldest}
            self._clock.compare(one.offset_s for one in self._samples.values())
            if node.leader_id is None:
                leaderless_at = node.clock()
            if self._samples or leaderless_at < oldest or not any(member.votes for member in others):
                self._clock.awaits_comparison = False
            reading = self._clock.read()
            self._report(reading)
            await self._transfer_if_outvoted(raft, reading)
            await next_tick(FIRST_POLL_S if self._clock.awaits_comparison else POLL_S)

    async def keep_saving(self) -> None:
        """Store the trusted time, so that the next process notices if it starts with a wrong clock."""
        while True:
            with suppress(OSError):  # an outdated file only delays deletions
                await asyncio.to_thread(write_durably, self._path, b"%d\n" % int(self._clock.settled_time() * 1000))
            await asyncio.sleep(JUMP_S / 3)

    async def _host_time(self, peer: Peer, args: NoArguments, caller: Caller | None) -> int:
        return int(self._clock.host_time() * 1000)

    async def _sample(self, member: Member) -> None:
        with suppress(RostraError, TimeoutError):
            async with asyncio.timeout(ASK_S):
                asked_at = self._node.clock()
                at_ms = await self._ask(member)
            now = self._node.clock()
            if type(at_ms) is int and 0 <= at_ms < _TIME_MS_MAX and now - asked_at <= ASK_S:
                self._samples[member] = _Sample(at_ms / 1000 - now, now)

    async def _ask(self, member: Member) -> object:
        """Return a server's time, or None if there is no connection to it."""
        client = self._node.peer(member.id)
        return None if client is None else await SERVER_TIME.call(client, {})

    def _report(self, reading: Reading) -> None:
        doubt_s = (reading.latest_ms - reading.earliest_ms) / 1000
        is_downtime = self._downtime_s < USUAL_DOWNTIME_S and agree(doubt_s, self._downtime_s)
        differing = sorted(member.name for member in self._samples if not self._agrees(member, reading))
        if reading.ahead_s:
            direction = "ahead of" if reading.ahead_s > 0 else "behind"
            problem = (
                f"this server's clock is {_span(reading.ahead_s)} {direction} the other servers; it uses their time"
            )
            conditions.report(PART, problem, _SET_CLOCK, is_critical=True)
        elif differing:
            problem = f"the clock of {', '.join(differing)} differs from this server's"
            conditions.report(PART, problem, f"Run `date -u` on the servers to find the wrong one. {_SET_CLOCK}")
        elif doubt_s and not is_downtime:
            is_forward = reading.now_ms > reading.earliest_ms
            change = "forward, or the server was down that long" if is_forward else "back"
            problem = (
                f"this server's clock has jumped {_span(doubt_s)} {change}; deletions by age wait for up to an hour"
            )
            conditions.report(PART, problem, f"If `date -u` is right, do nothing. Otherwise: {_SET_CLOCK}")
        else:
            conditions.clear(PART)

    def _agrees(self, member: Member, reading: Reading) -> bool:
        sample = self._samples.get(member)
        return sample is not None and agree(self._node.clock() + sample.offset_s, reading.now_ms / 1000)

    async def _transfer_if_outvoted(self, raft: RaftLog, reading: Reading) -> None:
        now = self._node.clock()
        if not (reading.ahead_s and raft.is_leader):
            self._transfer_at = math.inf
            return
        self._transfer_at = min(self._transfer_at, now + TRANSFER_AFTER_S)
        if now < self._transfer_at:
            return
        self._transfer_at = math.inf
        for member in raft.members:
            if member.votes and self._agrees(member, reading):
                with suppress(RostraError):
                    await raft.transfer(member.id)
                    log.warn("transferred leadership, because this server's clock is wrong", to=member.name)
                    return


def _span(seconds: float) -> str:
    """Format a difference of clocks coarsely, so that its text does not change with each measurement."""
    minutes = round(abs(seconds) / 60)
    return f"{minutes / 1440:.0f} days" if minutes >= 2880 else format_duration(minutes * 60 * SECOND)


def _parse_time_ms(data: bytes) -> int:
    if not data.endswith(b"\n"):
        raise ValueError("truncated, so it would be a much earlier time")
    return int(data)
