"""One authenticated connection of a link, after the hellos: its heartbeats, its round trip time and its limits.

On each connection, one end sends RPC requests and the other serves them. Besides, both ends send frames with the ID 0:

    [0, "beat", number, is_current, card]   twice a second; `card` is the sender's in msgpack, or nil if unchanged
    [0, "echo", number]                     the response to a beat
    [0, "removed"]                          the sender's site has removed the link
    [0, "withdrawn"]                        the same for an introduced link, on the word of its sponsor

Each end sends its beats without waiting for the other. So a large transfer in one direction cannot make the other
direction look silent. The end that dialled sends the first beat, and a connection is *ready* once a card has arrived.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from rostra.server.federation.link.link_client import OPEN_MAX, LinkClient
from rostra.server.federation.link.site_card import CARD_BYTES_MAX
from rostra.server.rpc.arguments import Peer
from rostra.wire.bounds import INSTANCE_BYTES_MAX
from rostra.wire.errors import Internal, RostraError
from rostra.wire.rpc import CHUNK_BYTES, Served
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.transport.frames import PEER_FRAME_BYTES_MAX, is_complete, pack, unpack_first
from rostra.wire.transport.scheduler import LINKS, get_scheduler

BEAT_S = 0.5
#: A connection is closed after this many beats without any input. Counting beats instead of seconds keeps a pause of
#: this process from looking like silence.
SILENT_BEATS = 5
#: It is also closed after this many beats without an echo, because the other end then does not read.
UNANSWERED_BEATS = 120
#: After this many beats of a server that is no longer current, the requests that wait there move to a current one.
STALE_BEATS = 3
#: The other end may send this many frames with the ID 0 between two of our beats. It normally sends two, but they may
#: have queued behind a large transfer.
CONTROL_FRAMES_MAX = 2 * UNANSWERED_BEATS + 64
#: The cards that the other end may send at once. They cost more than other frames.
CARDS_BURST = UNANSWERED_BEATS + 8
#: The cards that it may send per beat after the burst.
CARDS_PER_BEAT = 4
#: The limit of a response frame: a chunk of rows that ends with the largest possible row.
RESPONSE_BYTES_MAX = INSTANCE_BYTES_MAX + 2 * CHUNK_BYTES
#: The round trip time is the lowest of this many samples, which leaves out time spent in queues.
RTT_SAMPLES = 16
SILENT = f"nothing was received for {SILENT_BEATS * BEAT_S:g} s"
#: Prefixes of the reasons for which a misbehaving site is disconnected.
VIOLATIONS = ("frame of", "malformed", "peer does not read", "too many")

Verb = Callable[[Served, int, Sequence[Any]], None]


class ChannelOwner(Protocol):
    """The link that a channel belongs to."""

    def own_card(self) -> tuple[bytes, bool]:
        """Return this site's encoded card, and whether this server is current."""

    def reaches_current_server(self) -> bool:
        """Return whether requests can be sent to a current server of the other site."""

    def check_card(self, packed: bytes) -> None:
        """Raise RostraError if the other site's card is invalid or incompatible."""

    def serve(self, served: Served, request_id: int, verb: str, arguments: Sequence[Any]) -> None: ...

    def unforeseen(self, verb: str, error: Exception) -> Internal: ...

    def channel_changed(self) -> None: ...

    def channel_lost(self, channel: Channel, reason: str) -> None: ...

    def removed_remotely(self, ending: str) -> None: ...


class Channel:
    """One connection of a link. It has a `client` if this end sends the requests, and `served` otherwise."""

    def __init__(
        self,
        owner: ChannelOwner,
        connection: FrameConnection,
        peer: Peer,
        hello: Mapping[str, object],
        *,
        is_client: bool,
        has_dialled: bool,
    ) -> None:
        self._owner = owner
        self.connection = connection
        self.peer = peer
        self.has_dialled = has_dialled
        self.client = LinkClient(connection, hello) if is_client else None
        self._end = self.client or Served(connection, self._serve, peer, unforeseen=owner.unforeseen)
        self.card = b""  # the other site's, as this connection last carried it
        self.is_current = False  # the other end knows a leader, and applies its writes
        self.reason = ""  # why it was lost
        self.beat_at = time.monotonic()  # when the last heartbeat was sent
        self._sent_card = b""
        self._beats = self._silent_beats = self._control_frames = 0
        self._stale_beats: int | None = None  # since the other end was last current, or None if it never was
        self._cards_left = CARDS_BURST
        self._heard_at = connection.heard_at
        self._unanswered: deque[tuple[int, float]] = deque()  # (the number of a beat, when it was sent)
        self._rtts: deque[float] = deque(maxlen=RTT_SAMPLES)
        self._timer = asyncio.get_running_loop().call_later(BEAT_S, self._tick)
        connection.turns = get_scheduler(LINKS)
        connection.raise_bound(RESPONSE_BYTES_MAX if is_client else PEER_FRAME_BYTES_MAX)
        connection.on_frame = self._on_frame
        connection.on_lost = self._on_lost

    @property
    def served(self) -> Served | None:
        return self._end if isinstance(self._end, Served) else None

    @property
    def rtt_s(self) -> float | None:
        return min(self._rtts, default=None)

    def beat(self) -> None:
        """Send a heartbeat, with this site's card if it has changed."""
        card, is_current = self._owner.own_card()
        self._beats += 1
        self.beat_at = time.monotonic()
        self._unanswered.append((self._beats, self.beat_at))
        self.connection.send(pack((0, "beat", self._beats, is_current, None if card == self._sent_card else card)))
        self._sent_card = card

    def close(self, reason: str, *, ending: str = "") -> None:
        """Close the connection. With `ending`, first tell the other site that the link was removed or withdrawn."""
        if ending:
            self.connection.send(pack((0, ending)))
            self.connection.close()
        else:
            self.connection.abort(reason)

    def _tick(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(BEAT_S, self._tick)
        is_heard = self.connection.heard_at != self._heard_at
        self._heard_at = self.connection.heard_at
        self._silent_beats = 0 if is_heard and self.card else self._silent_beats + 1
        self._control_frames = 0
        self._cards_left = min(CARDS_BURST, self._cards_left + CARDS_PER_BEAT)
        if self._silent_beats >= SILENT_BEATS:
            self.close(SILENT)
        elif len(self._unanswered) >= UNANSWERED_BEATS:
            self.close(f"peer does not read: no heartbeat was answered for {UNANSWERED_BEATS * BEAT_S:g} s")
        elif self.card:
            self.beat()

    def _on_frame(self, payload: bytes) -> None:
        if payload[1:2] == b"\x00" and payload[0] >> 4 == 9:  # a short array that starts with the ID 0
            self._on_control(payload)
        elif not self.card:
            self.close("malformed start: a frame arrived before the site card")
        elif self.client is None and not is_complete(payload):
            self.close("malformed request")
        else:
            self._end.on_frame(payload)

    def _serve(self, served: Served, request_id: int, verb: str, arguments: Sequence[Any]) -> None:
        if served.open_requests > OPEN_MAX:
            self.close(f"too many open requests and streams: the limit is {OPEN_MAX}")
        else:
            self._owner.serve(served, request_id, verb, arguments)

    def _on_control(self, payload: bytes) -> None:
        self._control_frames += 1
        if self._control_frames > CONTROL_FRAMES_MAX:
            self.close("too many heartbeats")
            return
        try:
            message = unpack_first(payload)
        except ValueError:
            message = None
        match message:  # a newer version may append fields, and add kinds
            case (0, "beat", int(number), bool(is_current), bytes() | None as card, *_):
                self._on_beat(number, is_current, card)
            case (0, "echo", int(number), *_):
                self._on_echo(number)
            case (0, "removed" | "withdrawn" as ending, *_):
                self._owner.removed_remotely(ending)
                self.close("the other site has removed the link")
            case (0, str(kind), *_) if kind not in ("beat", "echo"):
                pass
            case _:
                self.close("malformed heartbeat")

    def _on_beat(self, number: int, is_current: bool, card: bytes | None) -> None:
        is_first = not self.card
        if card is None and is_first:
            self.close("malformed start: the first heartbeat has no site card")
            return
        if card is not None and (problem := self._card_problem(card)):
            self.close(problem)
            return
        self.connection.send(pack((0, "echo", number)))
        if is_first and not self.has_dialled:
            self.beat()
        if card is not None or is_current != self.is_current:
            self.card = card or self.card
            self.is_current = is_current
            self._owner.channel_changed()
        if self.client is not None:
            self._close_if_stale()

    def _close_if_stale(self) -> None:
        """Close the connection once per illness of the other end, whose next connection is not preferred."""
        if self.is_current:
            self._stale_beats = 0
        elif self._stale_beats is not None:
            self._stale_beats += 1
            if self._stale_beats >= STALE_BEATS and self._owner.reaches_current_server():
                self.close("moved to a server that is current")

    def _card_problem(self, card: bytes) -> str:
        self._cards_left -= 1
        if self._cards_left < 0:
            return "too many changes of the site card"
        if len(card) > CARD_BYTES_MAX:
            return f"malformed site card: it has more than {CARD_BYTES_MAX} bytes"
        try:
            self._owner.check_card(card)
        except RostraError as e:
            return e.message
        return ""

    def _on_echo(self, number: int) -> None:
        if not self._unanswered or self._unanswered[0][0] != number:
            self.close("malformed heartbeat: an echo of nothing that was sent")
            return
        self._rtts.append(time.monotonic() - self._unanswered.popleft()[1])
        if len(self._rtts) == 1:
            self._owner.channel_changed()

    def _on_lost(self, reason: str) -> None:
        self._timer.cancel()
        self.reason = reason or "closed"
        self._owner.channel_lost(self, reason)
        self._end.on_lost(reason)
