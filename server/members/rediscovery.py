"""Finds the cluster again after this server or others have changed address, and detects this server's removal.

A server is identified by its key, so a server that starts with a new address only has to report that address to the
leader. A server without a leader queries the addresses in its Raft configuration, the `retry_join` addresses, and the
addresses from which other servers have contacted it. The responses give the current members and their addresses, and
show whether this server is still a member. A server that has a leader but cannot reach some member also queries
periodically, because both servers may have moved.

A request or response is trusted only if its sender's key is already accepted, or if the sender proves that it is a
server (`introduction.py`). Addresses are only hints.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence

from rostra.runtime.observability.log import RateLimited, get
from rostra.server.members.bootstrap import Ask
from rostra.server.members.bootstrap_file import ServerInfo, parse_membership, parse_server
from rostra.server.members.bootstrap_protocol import JOIN, WAITING
from rostra.server.members.roster import ALONE_S, address_of
from rostra.server.node.server_node import ServerNode
from rostra.server.node.server_pool import Peers
from rostra.server.raft.configuration import Member, Members
from rostra.server.raft.log import RaftLog
from rostra.wire.errors import Conflict, Denied, NoLeader, RostraError, Timeout
from rostra.wire.methods.raft import RAFT_MOVED
from rostra.wire.reasons import Reason
from rostra.wire.values.address import host_port
from rostra.wire.values.shell import shell_words

log = get("servers")

CHECK_EVERY_S = 0.5
ASK_EVERY_S = 1.0
ASKED_MAX = 64
#: An introduced server is accepted until this server has followed a leader from its own configuration for this long.
SETTLED_S = 10.0
#: The interval between searches for an unreachable member while there is a leader.
SEARCH_EVERY_S = 5.0


class Rediscovery:
    """The loop in which a server reports its own new address and searches for servers that it cannot reach.

    `ask` sends a bootstrap RPC to the server at an address, and `join_request` returns the arguments for that RPC.
    `moved` and `accept_introduction` are the methods of `Roster`. `introduce` makes Raft accept messages from
    additional servers.
    """

    def __init__(
        self,
        node: ServerNode,
        raft: RaftLog,
        peers: Peers,
        *,
        host: str,
        port: int,
        candidates: Callable[[], Sequence[str]],
        join_request: Callable[[], dict[str, object]],
        ask: Ask,
        moved: Callable[[str, str, int], Awaitable[None]],
        introduce: Callable[[Members], None],
        accept_introduction: Callable[[ServerInfo, Mapping[str, object], str], bool],
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._node = node
        self._raft = raft
        self._peers = peers
        self._host = host
        self._port = port
        self._candidates = candidates
        self._join_request = join_request
        self._ask = ask
        self._moved = moved
        self._introduce = introduce
        self._accept_introduction = accept_introduction
        self._now = now
        self._lacks_leader_since: float | None = None
        self._follows_since = self._all_reachable_at = self._searched_at = now()
        self._has_asked = False
        self._limited = RateLimited(log, 30.0)

    async def run(self) -> None:
        while True:
            if self._needs_others():
                await self._ask_around()
                await asyncio.sleep(ASK_EVERY_S)
                continue
            if self._is_settled():
                self._introduce(())  # the configuration is current, so drop introduced servers
            await self._report_address()
            # Always ask once, because the join addresses may belong to another cluster.
            if self._should_search() or not self._has_asked:
                self._has_asked = True
                self._searched_at = self._now()
                await self._ask_around(is_led=True)
            await asyncio.sleep(CHECK_EVERY_S)

    def _me(self) -> Member | None:
        return next((m for m in self._raft.members if m.id == self._node.node_id), None)

    def _needs_others(self) -> bool:
        now = self._now()
        if self._me() is None:
            return True
        if self._raft.leader_id is not None:
            self._lacks_leader_since = None
        elif self._lacks_leader_since is None:
            self._lacks_leader_since = now
        return self._lacks_leader_since is not None and now - self._lacks_leader_since > ALONE_S

    def _is_settled(self) -> bool:
        """Return whether this server has had a leader that its own Raft configuration lists for over `SETTLED_S`
        seconds.
        """
        now = self._now()
        if not any(m.id == self._raft.leader_id for m in self._raft.members):
            self._follows_since = now
        return now - self._follows_since > SETTLED_S

    def misses_others(self) -> bool:
        """Return whether the leader or another server has been unreachable for more than `ALONE_S` seconds.

        Such a server may have moved to a new address.
        """
        return self._now() - self._all_reachable_at > ALONE_S

    def _should_search(self) -> bool:
        """Return whether it is time to search for an unreachable member."""
        now = self._now()
        me = self._node.node_id
        caller = self._peers.client
        if self._raft.leader_id is not None and all(m.id == me or caller(m.id) for m in self._raft.members):
            self._all_reachable_at = now
        return self.misses_others() and now - self._searched_at > SEARCH_EVERY_S

    # -- address changes ----------------------------------------------------------------------------------------

    async def _report_address(self) -> None:
        me = self._me()
        leader_id = self._raft.leader_id
        if me is None or leader_id is None or (me.host, me.port) == (self._host, self._port):
            return
        try:
            if self._raft.is_leader:
                await self._moved(me.id, self._host, self._port)
                return
            leader = self._peers.client(leader_id)
            if leader is not None:
                async with asyncio.timeout(6.0):
                    await RAFT_MOVED.call(leader, {"host": self._host, "port": self._port})
        except NoLeader, Timeout, Conflict, TimeoutError:
            pass  # another change is in progress, or the leader changed: retry soon
        except RostraError as e:
            self._limited.warn("the leader refused this server's new address", reason=e.message)

    # -- querying other servers ---------------------------------------------------------------------------------

    async def _ask_around(self, *, is_led: bool = False) -> None:
        others = [m for m in self._raft.accepted_peers if m.id != self._node.node_id]
        known = [host_port(*self._peers.where(m)) for m in others] + [address_of(m) for m in others]
        own = host_port(self._host, self._port)
        addresses = [a for a in dict.fromkeys([*known, *self._candidates()]) if a != own][:ASKED_MAX]
        await asyncio.gather(*(self._ask_one(a, is_led=is_led) for a in addresses))

    async def _ask_one(self, address: str, *, is_led: bool = False) -> None:
        try:
            async with asyncio.timeout(2.0):
                reply, key_hash = await self._ask(address, JOIN, self._join_request())
            sender = parse_server(reply)
            member = next(
                (m for m in self._raft.accepted_peers if m.key_hash == key_hash and m.id == sender.node_id), None
            )
            if member is None:
                if not is_led:
                    self._accept_introduction(sender, reply, key_hash)  # the responder is unknown
                return
            self._peers.hint(member.id, sender.address, sender.rpc_port)
            if is_led:
                return  # the leader decides membership; the responder's configuration may be older
            if reply.get("membership") is not None:  # committed or not, it is safe: introduced servers have no vote
                self._introduce(parse_membership(reply.get("membership")).as_members())
            elif reply.get("state") == WAITING:
                self._log_removal(member, str(reply.get("reason", "")))
        except Denied as e:
            if e.reason is Reason.CLONE:
                return  # the pool of connections reports it
            self._limited.warn(
                "that address belongs to another cluster", key=address, address=address, reason=e.message
            )
        except Exception as e:  # a network error, another program or another version: retry later
            log.debug("no answer about the cluster", address=address, reason=str(e))

    def _log_removal(self, by: Member, reason: str) -> None:
        self._limited.warn(
            "this server was removed from the cluster and is waiting to be admitted again",
            says=by.name,
            reason=reason[:300] or "an operator or autopilot removed it",
            hint=(
                f"`rostra operator raft add-peer {shell_words(self._node.name)}` on one of its servers, or stop it for"
                " good"
            ),
        )
