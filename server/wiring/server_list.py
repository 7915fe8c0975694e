"""The list of servers that this server knows and tells agents about."""

from collections.abc import Callable

from rostra.runtime.observability import log as logging
from rostra.server.node.server_pool import Peers
from rostra.server.raft.configuration import Members
from rostra.server.raft.log import RaftLog
from rostra.server.wiring.host import Host
from rostra.server.wiring.lifetime import Lifetime
from rostra.wire.methods.status import ListedServer

log = logging.get("server")


class ServerList:
    """The servers of the cluster: those in the Raft configuration, and those that another server has introduced.

    Tracks which keys belong to servers, and keeps the connections to the other servers in line with that.
    """

    def __init__(self, host: Host, lifetime: Lifetime, peers: Peers) -> None:
        self._host = host
        self._lifetime = lifetime
        self._peers = peers
        self._raft: RaftLog | None = None
        self.members: Members = ()
        #: The node IDs of the members and of the introduced servers, by key hash.
        self.ids: dict[str, str] = {}
        self.introduced_ids: dict[str, str] = {}
        self.on_change: list[Callable[[], None]] = []

    def attach(self, raft: RaftLog) -> None:
        """Connect to the other servers, now that the Raft log has started."""
        self._raft = raft
        self._follow_servers()

    def members_changed(self, members: Members) -> None:
        """Update the connections to other servers after the Raft configuration has changed."""
        if self._lifetime.tasks.stopped:
            return
        me = self._host.identity.node_id
        if any(m.id == me for m in self.members) and not any(m.id == me for m in members):
            log.warn("this server was removed from the cluster; it keeps its data and is now inactive")
        self.members = members
        self._follow_servers()

    def introduce(self, members: Members) -> None:
        """Accept Raft messages from `members`, which another server has reported as the cluster's current servers.

        This does not change the Raft configuration, which comes only from the Raft log. It is needed because this
        server's log may be too old to list the current leader.
        """
        for member in members:
            self._peers.hear_say(member.id, member.host, member.port)
        if self._raft is not None:
            self._raft.introduce(members)  # calls `members_changed`

    def _follow_servers(self) -> None:
        ids = {m.id for m in self.members}
        keys = {m.key_hash for m in self.members}
        heard = self._raft.accepted_peers if self._raft is not None else ()
        introduced = [m for m in heard if m.id not in ids and m.key_hash not in keys]
        servers = (*self.members, *introduced)
        self.ids.clear()
        self.ids.update({m.key_hash: m.id for m in self.members})
        # Introduced servers may only exchange Raft messages, without a vote. No other protocol treats them as servers.
        self.introduced_ids.clear()
        self.introduced_ids.update({m.key_hash: m.id for m in introduced})
        if self._raft is not None:
            self._peers.follow(servers)
        for notify in self.on_change:
            notify()

    def others(self) -> dict[str, str]:
        """Return the names of the other members, by their IDs."""
        return {m.id: m.name for m in self.members if m.id != self._host.identity.node_id}

    def listed(self) -> list[ListedServer]:
        return [
            ListedServer(id=m.id, name=m.name, host=m.host, port=m.port, key_hash=m.key_hash, suffrage=m.suffrage)
            for m in self.members
        ]
