"""A server's response to an agent's ping, which says how current the server's state is."""

from __future__ import annotations

from rostra.server.node.server_node import ServerNode
from rostra.server.node.state_age import StateAge


class Pings:
    def __init__(self, node: ServerNode) -> None:
        self._node = node
        self._age = StateAge(node)

    def response(self, arguments: int) -> tuple[bool | int, ...]:
        """Return whether a leader is known, the age of the state in ms, and one more field for each argument.

        An agent accepts no field that it has not asked for. The third says that a large write has recently made
        progress, and the fourth that one is being applied now.
        """
        node = self._node
        known_leader, age_ms = self._age.measure()
        return (known_leader, age_ms, node.forwarder.is_progressing, node.is_applying_large_write)[: 2 + arguments]
