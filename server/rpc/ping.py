"""A server's response to an agent's ping, which says how current the server's state is."""

from __future__ import annotations

from rostra.server.node.server_node import ServerNode


class Pings:
    def __init__(self, node: ServerNode) -> None:
        self._node = node
        self._commit_index = 0  # an index that an earlier ping found committed, and the time of that ping
        self._committed_at = 0.0

    def response(self, arguments: int) -> tuple[bool | int, ...]:
        """Return whether a leader is known, the age of the state in ms, and one more field for each argument.

        An agent accepts no field that it has not asked for. The third says that a large write has recently made
        progress, and the fourth that one is being applied now.
        """
        node = self._node
        known_leader, contact_ms = node.contact()
        is_applying = node.is_applying_large_write
        age_ms = contact_ms if is_applying else max(contact_ms, self._unapplied_ms())
        return (known_leader, age_ms, node.forwarder.is_progressing, is_applying)[: 2 + arguments]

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
