"""The Raft transport: keeps at most one connection (a *link*) to each other server, and sends messages over it.

Connections arrive authenticated, through `accept` or `dial`; the server with the higher ID dials. A new connection
replaces the old one. A link that stays silent is closed, because a network failure does not close a TCP connection by
itself. On a link, messages are ordered and never repeated. When a link is lost, its queued messages are dropped.
Responses and votes are sent only after the journal is durable, so that a crash cannot undo them. AppendEntries and
pre-vote requests are sent at once.
"""

import asyncio
import random
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial

from pysyncobj.transport import Transport

from rostra.runtime.concurrency.backoff import Backoff
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.observability import log as logging
from rostra.server.raft.configuration import Member, Members
from rostra.server.raft.messages import BadMessage, Message, decode, encode
from rostra.server.raft.persistence.journal import Journal
from rostra.server.raft.pysyncobj_adapter import Server, Timing, server
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.transport.frames import RAFT_FRAME_BYTES_MAX

log = logging.get("raft")

#: Messages that promise nothing that a crash could break, and so are sent at once. A snapshot chunk comes from a
#: durable file, "timeout_now" only gives up a lease, and "lived" reports what is already durable.
_NEED_NO_SYNC = frozenset(
    {"append_entries", "pre_vote", "ready", "lived", "outlived", "ping", "recovering", "snapshot", "timeout_now"}
)

DIAL_AGAIN_MIN_S = 0.02
DIAL_AGAIN_MAX_S = 0.5


Dial = Callable[[Member], Awaitable[FrameConnection]]


class Link:
    """The state of the connection to one member. `connection` is None while the member is disconnected."""

    __slots__ = ("connection", "dialer", "heard_s", "is_up", "lost", "member", "node", "spoke_s")

    def __init__(self, member: Member) -> None:
        self.member = member
        self.node = server(member.id)
        self.connection: FrameConnection | None = None
        self.is_up = False  # messages may be sent
        self.heard_s = self.spoke_s = 0.0
        self.dialer: asyncio.Task[None] | None = None
        self.lost = asyncio.Event()
        self.lost.set()


class Links(Transport):  # type: ignore[misc]
    """The connections to all other servers, which pysyncobj uses as its transport.

    Set the callbacks `on_message`, `on_link` and `rewrite` before calling `start`.
    """

    def __init__(
        self,
        *,
        node_id: str,
        cluster_id: str,
        journal: Journal,
        timing: Timing,
        dial: Dial,
        chance: random.Random,
    ) -> None:
        super().__init__(None, None, [])
        self._node_id = node_id
        self._cluster_id = cluster_id
        self._journal = journal
        self._dial = dial
        self.on_message: Callable[[str, Message], None]
        self.on_link: Callable[[str, bool], None]
        self.rewrite: Callable[[Message], tuple[Message, bool]]
        self.links: dict[str, Link] = {}
        self._chance = chance
        self._waiting: deque[tuple[int, FrameConnection, bytes]] = deque()  # (lsn, …): sent when lsn is durable
        self._loop = asyncio.get_running_loop()
        self._silent_after_s = max(2.0, 4 * timing.election_max_s)
        self._unflushed: dict[FrameConnection, None] = {}
        self._started = self._closed = False
        self._link_ups = 0
        self._tasks = Tasks("raft")

    # -- the life of links

    def set_members(self, members: Members) -> None:
        """Keep a connection to each of `members` except this server, and close all other connections (hazard H21)."""
        wanted = {member.id: member for member in members if member.id != self._node_id}
        for gone in [link for peer_id, link in self.links.items() if peer_id not in wanted]:
            del self.links[gone.member.id]
            if gone.dialer is not None:
                gone.dialer.cancel()
            connection = gone.connection
            if connection is not None:
                self._detach(gone, connection, "not a member any more")
                connection.abort("not a member any more")
        for member in wanted.values():
            link = self.links.get(member.id)
            if link is None:
                link = self.links[member.id] = Link(member)
            link.member = member  # a new address applies from the next dial
            if self._started and link.dialer is None and member.id < self._node_id:
                self._dial_for_ever(link)

    def start(self) -> None:
        """Start dialling the members with lower IDs, and redial whenever a link is lost."""
        self._started = True
        for link in self.links.values():
            if link.dialer is None and link.member.id < self._node_id:
                self._dial_for_ever(link)

    def _dial_for_ever(self, link: Link) -> None:
        link.dialer = self._tasks.supervise(f"dial {link.member.name}", partial(self._keep_dialled, link))

    async def stop(self) -> None:
        self._closed = True
        await self._tasks.stop()
        self._waiting.clear()
        for link in self.links.values():
            connection = link.connection
            if connection is not None:
                self._detach(link, connection, "this server stops")
                connection.close()

    def accept(self, peer_id: str, connection: FrameConnection) -> None:
        """Take over an inbound connection that is authenticated as `peer_id`."""
        link = self.links.get(peer_id)
        if self._closed or link is None or peer_id < self._node_id:
            log.warn("raft connection refused", peer=peer_id, reason="not a member" if link is None else "wrong side")
            connection.abort("not expected here")
            return
        self._attach(link, connection)

    async def _keep_dialled(self, link: Link) -> None:
        backoff = Backoff(DIAL_AGAIN_MIN_S, DIAL_AGAIN_MAX_S, uniform=self._chance.uniform)
        while True:
            try:
                async with asyncio.timeout(self._silent_after_s / 2):
                    connection = await self._dial(link.member)
            except Exception as e:  # any error of `dial` means that the member is unreachable
                log.debug("raft dial failed", peer=link.member.name, error=str(e) or type(e).__name__)
            else:
                self._attach(link, connection)
                self._send_now(link, {"type": "ready"})
                self._up(link)
                connected_s = self._loop.time()
                await link.lost.wait()
                if self._loop.time() - connected_s > 1.0:
                    backoff.reset()
            await asyncio.sleep(backoff.next_s())

    def _attach(self, link: Link, connection: FrameConnection) -> None:
        old = link.connection
        if old is not None:
            self._detach(link, old, "replaced by a new connection")
            old.abort("replaced by a new connection")
        link.connection = connection
        link.lost.clear()
        link.heard_s = link.spoke_s = self._loop.time()
        connection.raise_bound(RAFT_FRAME_BYTES_MAX)
        connection.on_frame = partial(self._on_frame, link, connection)
        connection.on_lost = partial(self._detach, link, connection)
        if not connection.open:
            self._detach(link, connection, "lost before it was used")

    def _up(self, link: Link) -> None:
        if link.connection is None or link.is_up:
            return
        link.is_up = True
        self._link_ups += 1
        log.debug("raft link up", peer=link.member.name)
        self._onNodeConnected(link.node)
        self.on_link(link.member.id, True)

    def _detach(self, link: Link, connection: FrameConnection, reason: str) -> None:
        """Stop using `connection`, and drop its queued messages."""
        if link.connection is not connection:
            return
        link.connection = None
        connection.on_frame = connection.on_lost = None
        self._waiting = deque(item for item in self._waiting if item[1] is not connection)
        link.lost.set()
        if link.is_up:
            link.is_up = False
            log.debug("raft link down", peer=link.member.name, reason=reason)
            self._onNodeDisconnected(link.node)
            self.on_link(link.member.id, False)

    def check(self) -> None:
        """Drop silent links, and ping idle ones. Called on a timer."""
        now = self._loop.time()
        for link in self.links.values():
            if link.connection is None:
                continue
            if now - link.heard_s > self._silent_after_s:
                connection = link.connection
                self._detach(link, connection, "silent")
                connection.abort("silent")
            elif link.is_up and now - link.spoke_s > self._silent_after_s / 4:
                self._send_now(link, {"type": "ping"})

    def forgive_silence(self) -> None:
        """Restart the peers' idle timeouts after a pause of this process, because their messages may still be
        unread.
        """
        now = self._loop.time()
        for link in self.links.values():
            link.heard_s = now

    # -- messages

    def _on_frame(self, link: Link, connection: FrameConnection, payload: bytes) -> None:
        if link.connection is not connection:
            return
        link.heard_s = self._loop.time()
        try:
            message = decode(self._cluster_id, payload)
            if message is None:
                return
            if not link.is_up:  # any first message of the dialling side counts as "ready"
                self._up(link)
            if message["type"] not in ("ready", "ping"):
                self.on_message(link.member.id, message)
        except BadMessage as e:
            log.warn("raft link closed for a bad message", peer=link.member.name, error=str(e))
            self._detach(link, connection, "bad message")
            connection.abort("bad message")

    def send(self, node: Server, message: Message) -> bool:
        """Send a message from pysyncobj, after the `rewrite` callback has converted it to wire form."""
        message, is_urgent = self.rewrite(message)
        self.post(node.id, message)
        if is_urgent and self._waiting:
            # A sync is in flight. Tell the leader now that this follower is alive; the real response follows.
            link = self.links.get(node.id)
            if link is not None and link.connection is not None:
                self._send_now(link, {**message, "success": False, "reset": False, "next_node_idx": 1})
        return True

    def post(self, peer_id: str, message: Message) -> None:
        """Send a message to a peer, or drop the message if the peer is not connected.

        A message that promises durability, such as a vote or an acknowledgement, is queued until the journal's pending
        writes are on disk.
        """
        link = self.links.get(peer_id)
        if link is None or link.connection is None or not link.is_up:
            return
        if message["type"] in _NEED_NO_SYNC or (self._journal.is_durable and not self._waiting):
            self._send_now(link, message)
        else:
            self._waiting.append((self._journal.lsn, link.connection, encode(self._cluster_id, message)))

    def _send_now(self, link: Link, message: Message) -> None:
        if link.connection is not None:
            link.spoke_s = self._loop.time()
            link.connection.send(encode(self._cluster_id, message))
            self._unflushed[link.connection] = None

    def release(self) -> None:
        """Send the queued messages whose journal records have become durable."""
        while self._waiting and self._waiting[0][0] <= self._journal.durable_lsn:
            _, connection, payload = self._waiting.popleft()
            connection.send(payload)
            self._unflushed[connection] = None

    def flush(self) -> None:
        """Flush the connections that were written to since the last flush."""
        unflushed, self._unflushed = self._unflushed, {}
        for connection in unflushed:
            connection.flush()

    def metrics(self) -> dict[str, object]:
        return {
            "links_up": sum(link.is_up for link in self.links.values()),
            "link_ups": self._link_ups,
            "answers_waiting_for_disk": len(self._waiting),
        }

    # -- the rest of pysyncobj's interface

    @property
    def ready(self) -> bool:
        return True

    def destroy(self) -> None:
        """Do nothing. pysyncobj calls this on shutdown, but `RaftLog` closes the connections with `stop`."""
