"""The leader lease, which lets the leader answer reads without first confirming its leadership by heartbeats.

`elections.py` explains how long the lease lasts and why it is safe.
"""

from collections.abc import Callable
from dataclasses import dataclass

from rostra.server.raft.leadership_transfer import LeadershipTransfer
from rostra.server.raft.pysyncobj_adapter import SyncObjAdapter
from rostra.server.raft.replication import Replication


@dataclass(eq=False)
class Lease:
    """The lease of this server. `clock` and `duration_ns` are in nanoseconds."""

    syncobj: SyncObjAdapter
    replication: Replication
    transfer: LeadershipTransfer
    clock: Callable[[], int]
    duration_ns: int

    def is_valid(self) -> bool:
        """Return whether no other server can be the leader now, and all writes of earlier terms are applied here."""
        return self.clock() < self.end_ns()

    def has_majority(self) -> bool:
        """Return whether a majority has confirmed this leader within the duration of a lease."""
        return self.clock() < self.replication.quorum_round() + self.duration_ns

    def end_ns(self) -> int:
        """Return the time at which the lease expires unless it is extended or given up, or 0 if there is no lease."""
        if not self.syncobj.is_established():
            return 0
        if self.transfer.offers and not self.transfer.are_declined():
            return 0
        return self.replication.quorum_round() + self.duration_ns
