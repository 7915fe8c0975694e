"""The registry of agents that are connected to this server, indexed by node name and TLS-verified key.

A node name can be reassigned to another key, for example when a host is reinstalled. So a node counts as connected only
if both its name and its key match, and connections with the previous key are closed. `endpoint.py` updates this
registry; node health and enrolment query it.
"""

import math
import time
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING

from rostra.runtime.observability.log import RateLimited, get
from rostra.server.state.engine.rows import MemberRow
from rostra.wire.conventions.clones import Instance
from rostra.wire.methods.members import InstanceQuery
from rostra.wire.rpc import Served

if TYPE_CHECKING:
    from rostra.server.rpc.arguments import Peer

log = get("rpc")

#: Agents ping every 0.5 to 1 s. One that was not heard for this long is not reported as alive.
FRESH_S = 1.5


class Agents:
    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        #: By node name and key ("" for the agent of this host); the newest wins.
        self.sessions: dict[tuple[str, str], Served] = {}
        self._of: dict[str, dict[Served, Peer]] = {}  # all connections of agents, by node name
        self._ended = RateLimited(log, 10.0)

    def took(self, peer: Peer, served: Served) -> None:
        self.sessions[peer.name, peer.key_hash] = served
        self._of.setdefault(peer.name, {})[served] = peer

    def lost(self, peer: Peer, served: Served) -> None:
        """Forget a closed connection, if it was an agent's."""
        of_name = self._of.get(peer.name, {})
        if of_name.pop(served, None) is not None and not of_name:
            del self._of[peer.name]
        if self.sessions.get((peer.name, peer.key_hash)) is served:
            del self.sessions[peer.name, peer.key_hash]
            for other, its_peer in of_name.items():  # it may have another, for example to test a new certificate
                if its_peer.key_hash == peer.key_hash:
                    self.sessions[peer.name, peer.key_hash] = other

    def heard(self) -> Iterator[tuple[str, str]]:
        """Yield (node name, key hash) for each agent that has sent something in the last `FRESH_S` seconds.

        An open connection does not prove that an agent is alive, because connections stay open during a network
        partition.
        """
        return (node for node, _ in self.ages())

    def ages(self) -> Iterator[tuple[tuple[str, str], float]]:
        """Yield ((node name, key hash), seconds since its last message) for each agent that has recently sent a
        message.

        An agent whose requests wait for this server counts as just heard, because its silence is the server's own
        doing. The caller may await between items.
        """
        for node in list(self.sessions):
            if (served := self.sessions.get(node)) is not None:
                connection = served.connection
                if (age_s := 0.0 if connection.has_unhandled_input else self._now() - connection.heard_at) <= FRESH_S:
                    yield node, age_s

    def is_heard(self, peer: Peer) -> bool:
        served = self.sessions.get((peer.name, peer.key_hash))
        return served is not None and self._now() - served.connection.heard_at <= 2 * FRESH_S

    def holds(self, name: str, key_hash: str, within_s: float = math.inf) -> bool:
        """Return whether an agent with this name and key has an open connection that was used in the last `within_s`
        seconds.
        """
        since = self._now() - within_s
        of_name = self._of.get(name, {})
        return any(peer.key_hash == key_hash and one.connection.heard_at >= since for one, peer in of_name.items())

    def other_instances(self, query: InstanceQuery) -> list[tuple[Instance, float]]:
        """Answer `OTHER_INSTANCES` for this server."""
        found = []
        for served, peer in list(self._of.get(query["name"], {}).items()):
            if peer.key_hash == query["key_hash"] and peer.instance.id != query["instance"]:
                found.append((peer.instance, self._now() - served.connection.heard_at))
                if query["close"]:
                    served.connection.abort("another process runs this node")
        return found

    def close_displaced(self, name: str, key_hash: str) -> None:
        """Close the connections that use node `name` with a key other than `key_hash`, the key that now owns the name.

        Those agents reconnect, and are then refused with an explanation.
        """
        for served, peer in list(self._of.get(name, {}).items()):
            if peer.key_hash != key_hash and not peer.local:
                self._ended.warn(
                    "closed the connection of a node whose name now belongs to another key",
                    key=name,
                    node=name,
                    peer=peer.address,
                    its_key=peer.key_hash,
                    key_now=key_hash,
                )
                served.connection.abort("the node's name belongs to another key")

    def close_removed(self, name: str) -> None:
        """Close the connections of a node that is no member any more, so that its agent enrols again."""
        for served, peer in list(self._of.get(name, {}).items()):
            if not peer.local:
                served.connection.abort("the node was removed from the cluster")

    def close_all_displaced(self, members: Mapping[str, MemberRow]) -> None:
        """Close every agent connection whose node name is missing from `members`, or has another key there.

        Call this after a snapshot has replaced the whole state.
        """
        for name in list(self._of):
            row = members.get(name)
            if row is not None:
                self.close_displaced(name, row.key_hash)
            else:
                self.close_removed(name)
