"""The leader's duty of transferring leadership if its disk is slow. `slow_disk.py` decides when it is."""

from rostra.runtime.observability import conditions
from rostra.runtime.observability.log import get
from rostra.server.leader.slow_disk import WINDOW_S, RecentWrites, Slowness, slowness
from rostra.server.node.server_node import ServerNode
from rostra.server.raft.log import RaftLog
from rostra.wire.errors import RostraError
from rostra.wire.methods.status import SLOW_LEADER_PART

log = get("leader")

PART = "slow disk"
#: After a transfer, this server leaves leadership to the others for this long, and no other leader transfers it.
RECOVERY_S = 600.0
_REMEDY = "Check the disk of its data directory, and what else writes to it."


class SlowLeader:
    """Unless `may_transfer` (the setting `transfer_slow_leader`), a slow disk is only reported."""

    def __init__(self, node: ServerNode, *, may_transfer: bool) -> None:
        self._node = node
        self._may_transfer = may_transfer
        self._term = 0
        self._writes = RecentWrites()

    async def run_once(self) -> None:
        raft = self._node.raft
        if raft is None:
            return
        if raft.term != self._term:
            self._term = raft.term
            self._writes = RecentWrites()
        times = raft.take_write_times()
        if times is None:
            return
        if slow := self._writes.add(slowness(times, raft.peers()), self._node.clock()):
            self._writes = RecentWrites()
            await self._act(raft, slow)

    async def _act(self, raft: RaftLog, slow: Slowness) -> None:
        own_ms = round(slow.own_s * 1000)
        others_ms = round(slow.others_s * 1000)
        problem = f"a write took {own_ms} ms on the disk of server {self._node.name}, and {others_ms} ms on the others"
        if refusal := await self._transfer(raft):
            remedy = f"{_REMEDY} Meanwhile, run `rostra operator raft transfer-leader`."
            if self._node.is_leader:  # the end of the leadership clears this report
                conditions.report(SLOW_LEADER_PART, f"{problem}. It still leads: {refusal}", remedy, for_s=6 * WINDOW_S)
            return
        raft.recover_for(RECOVERY_S)
        log.warn("transferred leadership, because this server's disk is slow", own_ms=own_ms, others_ms=others_ms)
        outcome = f"It has transferred leadership, and avoids leading for {RECOVERY_S / 60:g} minutes"
        conditions.record(PART, f"{problem}. {outcome}", _REMEDY, for_s=RECOVERY_S)

    async def _transfer(self, raft: RaftLog) -> str:
        """Transfer leadership. Return why that did not happen, or ""."""
        if not self._may_transfer:
            return "`transfer_slow_leader` is false"
        try:
            await raft.transfer()
        except RostraError as e:
            return e.message
        return ""
