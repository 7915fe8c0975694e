"""Measures how old a server's state is, so that agents and linked sites can leave a server that is not current."""

from rostra.server.node.server_node import ServerNode
from rostra.wire.progress import LARGE_WRITE_GRACE_S


class StateAge:
    """It takes its samples when it is asked, so ask it regularly."""

    def __init__(self, node: ServerNode) -> None:
        self._node = node
        self._commit_index = 0  # an index that an earlier sample found committed, and the time of that sample
        self._committed_at = 0.0

    def measure(self) -> tuple[bool, int]:
        """Return whether a leader is known, and the age of the state in ms. A large write has a grace period."""
        known_leader, contact_ms = self._node.contact()
        unapplied_ms = self._unapplied_ms()
        if self._node.is_applying_large_write and unapplied_ms < LARGE_WRITE_GRACE_S * 1000:
            return known_leader, contact_ms
        return known_leader, max(contact_ms, unapplied_ms)

    def _unapplied_ms(self) -> int:
        """Return for how long, at least, a committed entry has waited to be applied."""
        raft = self._node.raft
        if raft is None:
            return 0
        now = self._node.clock()
        if raft.applied_index >= self._commit_index:
            self._commit_index = raft.commit_index
            self._committed_at = now
        return int((now - self._committed_at) * 1000)
