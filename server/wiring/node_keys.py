"""Closes the connections of nodes whose key was revoked or replaced."""

from rostra.server.rpc.endpoint import Endpoint
from rostra.server.state.engine.effects import (
    Effect,
    Effects,
    KeyRevoked,
    MemberRemoved,
    NameBound,
    SnapshotAdopted,
    may_include,
)
from rostra.server.wiring.parts import Parts

_KEY_EFFECTS: set[type[Effect]] = {NameBound, KeyRevoked, MemberRemoved}


class NodeKeys:
    """Ends the connections of nodes whose key is no longer valid."""

    def __init__(self, parts: Parts, endpoint: Endpoint) -> None:
        self._parts = parts
        self._endpoint = endpoint

    def follow(self, effects: Effects) -> None:
        """Disconnect the nodes that were removed, whose key was revoked, or whose name went to another key."""
        if not may_include(effects, _KEY_EFFECTS):
            return  # most batches have only the effects of sessions
        for effect in effects:
            if isinstance(effect, NameBound):
                self._parts.enrolment.bound(effect.name, effect.key_hash, effect.previous_key_hash, effect.at_ms)
                self._parts.agents.close_displaced(effect.name, effect.key_hash)
            elif isinstance(effect, MemberRemoved):
                self._parts.agents.close_removed(effect.name)
            elif isinstance(effect, KeyRevoked):
                self._endpoint.cut_off(effect.key_hash)
            elif isinstance(effect, SnapshotAdopted):
                self._parts.agents.close_all_displaced(self._parts.node.store.tables.members.rows)
                self._endpoint.cut_off_revoked()

    def recheck(self, effects: Effects) -> None:
        """Make all clients authenticate again, because `follow` has failed."""
        if may_include(effects, _KEY_EFFECTS):
            self._endpoint.disconnect_clients()
