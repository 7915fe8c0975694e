"""Runs the TLS handshakes of a listener, and explains why one failed.

`Handshakes` keeps untrusted clients from locking out others by stalling or flooding handshakes.
"""

import asyncio
import contextlib
import resource
import socket
import ssl
from collections import Counter
from collections.abc import Callable
from itertools import islice
from typing import NamedTuple

from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.runtime.network.accept import until_readable
from rostra.runtime.network.names import failed_lookup
from rostra.runtime.tls.transport import Buffers, TlsLayer
from rostra.wire.conventions.link_routing import PROXY_HEADER_BYTES_MAX, parse_proxy_header
from rostra.wire.transport.scheduler import get_scheduler

#: Each handshake costs the loop a millisecond, so few run at once (1,700 agents that reconnect: 13 ms pauses, not 597).
HANDSHAKES_AT_ONCE = 16
HANDSHAKE_S = 3.0
#: Most handshakes are faster. A stalled one continues but frees its slot, so 800 a second can start.
PLACE_S = 0.02
#: Maximum time that a handshake yields to established connections: it may be a returning server, or a probe.
GIVE_WAY_S = 0.1
#: The same for an agent at a server. While connected agents wait this long, the server admits eight more a second.
AGENTS_GIVE_WAY_S = 2.0
#: Limit on stalled handshakes, which cost 50 KiB each. Above it, one of the oldest is evicted.
STALLED_MAX = 256
#: Limit on unauthenticated connections. Above it, one of the oldest is evicted.
PENDING_MAX = 4096
#: The connection to evict is chosen among this many of the oldest.
_OLDEST = 64
RECORD_BYTES_MAX = (16 << 10) + 256
_WHY_NOT = (
    "a new node needs a join token, and so does one that missed a rotation of the cluster CA. With a shared secret,"
    " is `encrypt` the same on both nodes?"
)


class NotTls(OSError):
    """The first bytes are not the beginning of TLS."""


class ClosedWithoutData(ConnectionResetError):
    """The peer connected and closed without sending data, as health checks and latency probes do."""


class Pace(NamedTuple):
    """A listener's limits on concurrent TLS handshakes.

    `at_once` is the number of handshake slots. A handshake holds its slot for at most `place_s` seconds. If `gives_way`
    is set, established connections are served before a handshake starts. The handshake waits for them for at most
    `give_way_s` seconds, by default `GIVE_WAY_S`.
    """

    at_once: int
    place_s: float
    gives_way: bool
    give_way_s: float | None = None


#: Node handshakes yield. Otherwise agents whose pings wait behind them would reconnect, and add more handshakes.
OF_NODES = Pace(HANDSHAKES_AT_ONCE, PLACE_S, gives_way=True)
#: Each slot waits in the same queue as the requests of connected agents. So the longer that queue is, the fewer agents
#: a server admits, and each brings its watches only when the server has opened those of the agents before it.
OF_AGENTS = OF_NODES._replace(give_way_s=AGENTS_GIVE_WAY_S)


class Handshakes:
    """Runs the TLS handshakes of accepted connections, with a timeout and a limit on how many run at once.

    A handshake takes one of the few slots only when the peer's first TLS record has fully arrived, and holds the slot
    only briefly. So a silent or stalled peer costs only a file descriptor, for at most `HANDSHAKE_S` seconds. The wait
    for a slot has a separate timeout of the same length.
    """

    def __init__(
        self,
        context: Callable[[], ssl.SSLContext],
        *,
        pace: Pace = OF_NODES,
        pending_max: int = PENDING_MAX,
        timeout_s: float = HANDSHAKE_S,
        closing_s: float | None = None,
    ) -> None:
        self._context = context
        self._pace = pace
        self._timeout_s = timeout_s
        self._closing_s = closing_s
        self._places = asyncio.Semaphore(pace.at_once)
        self._buffers = Buffers()
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)  # files and members need descriptors too
        most = pending_max if soft == resource.RLIM_INFINITY else max(64, soft // 4)
        self._strangers_max = min(pending_max, most)
        self._pending: dict[socket.socket, asyncio.Timeout] = {}
        self._dawdling: dict[socket.socket, asyncio.Timeout] = {}
        self._groups: dict[socket.socket, asyncio.Lock] = {}

    @property
    def pending(self) -> int:
        return len(self._pending)

    def evict_one(self) -> bool:
        """Evict one of the oldest unauthenticated connections. Return False if there is none."""
        if not self._pending:
            return False
        self._end_oldest(self._pending)
        return True

    def _end_oldest(self, limits: dict[socket.socket, asyncio.Timeout]) -> None:
        """Evict one of the pending connections in `limits`, by making its timeout expire now.

        Only the oldest few connections are candidates. The group (such as a host) with the most candidates loses its
        oldest connection. A new handshake is thus never evicted just because other connections of its group have
        stalled.
        """
        old = {one: self._groups.get(one) for one in islice(limits, _OLDEST)}
        largest = Counter(old.values()).most_common(1)[0][0]
        oldest = next(one for one, group in old.items() if group is largest)
        with contextlib.suppress(RuntimeError):  # it has already timed out
            limits.pop(oldest).reschedule(asyncio.get_running_loop().time())

    async def handshake(
        self,
        accepted: socket.socket,
        protocol: Callable[[], asyncio.Protocol],
        group: asyncio.Lock | None = None,
        *,
        select: Callable[[bytes], ssl.SSLContext | None] = lambda client_hello: None,
        forwarded: Callable[[str], None] | None = None,
    ) -> None:
        """Complete the TLS handshake on an accepted socket, and then attach a new `protocol()` to the connection.

        On OSError, SSLError or TimeoutError, close the socket and raise. Connections that share a `group` lock, such as
        those from one host, queue for a handshake slot one at a time, so a large group cannot starve the others. If too
        many connections are pending, a connection of the largest group is evicted.

        `select` gets the peer's first TLS record, and may return a context to use instead of the listener's. With
        `forwarded`, a PROXY header may precede that record, and `forwarded` gets the source address that it claims.
        """
        loop = asyncio.get_running_loop()
        if len(self._pending) >= self._strangers_max:
            self.evict_one()
        try:
            async with asyncio.timeout(self._timeout_s) as limit:
                self._pending[accepted] = limit
                if group is not None:
                    self._groups[accepted] = group
                context = select(await _client_hello(accepted, forwarded))
                left_s = (limit.when() or 0.0) - loop.time()
                async with group or contextlib.nullcontext():
                    await self._places.acquire()
                with contextlib.ExitStack() as place:  # closed once, by the timer or at the end
                    place.callback(self._places.release)
                    if self._pace.gives_way:
                        # In a long queue, each handshake gets its slot just before its timeout, so none would survive
                        # this wait, which has its own limit.
                        if accepted in self._pending:
                            limit.reschedule(None)
                        await yield_to_established(self._pace.give_way_s)
                    if accepted in self._pending:  # time in the queue does not count toward the timeout
                        limit.reschedule(loop.time() + left_s)
                    place.callback(loop.call_later(self._pace.place_s, place.close).cancel)
                    self._dawdling[accepted] = limit
                    if len(self._dawdling) > STALLED_MAX:
                        self._end_oldest(self._dawdling)
                    await self._shake(accepted, protocol, context or self._context())
        except BaseException:
            accepted.close()
            raise
        finally:
            self._pending.pop(accepted, None)
            self._dawdling.pop(accepted, None)
            self._groups.pop(accepted, None)

    async def _shake(
        self, accepted: socket.socket, protocol: Callable[[], asyncio.Protocol], context: ssl.SSLContext
    ) -> None:
        loop = asyncio.get_running_loop()
        shaken: asyncio.Future[None] = loop.create_future()
        layer = TlsLayer(context, self._buffers, protocol, shaken, self._closing_s)
        try:
            await loop.connect_accepted_socket(lambda: layer, accepted)
            await shaken
        except BaseException:
            if not shaken.cancel() and not shaken.cancelled():
                shaken.exception()  # mark the exception as retrieved
            layer.abort()
            raise
        finally:
            del shaken  # it holds its exception, whose traceback holds this frame


async def yield_to_established(within_s: float | None = None) -> None:
    """Wait until established connections with queued input have been served, but for at most `within_s` seconds.

    The default is `GIVE_WAY_S`.
    """
    await wait_at_most(within_s or GIVE_WAY_S, get_scheduler().yield_to_waiting())


async def begins_with_proxy_header(accepted: socket.socket) -> bool:
    """Wait for the peer's first byte, and return whether it is that of a PROXY header. Raises TimeoutError, OSError."""
    accepted.setblocking(False)
    async with asyncio.timeout(HANDSHAKE_S):
        await until_readable(accepted)
    try:
        return accepted.recv(1, socket.MSG_PEEK) == b"P"
    except ConnectionResetError:
        raise ClosedWithoutData("closed before sending any data") from None


async def _client_hello(accepted: socket.socket, forwarded: Callable[[str], None] | None) -> bytes:
    """Return the first TLS record. With `forwarded`, first consume a PROXY header, which must arrive in one piece."""
    try:
        return await _first_record(accepted)
    except NotTls:
        if forwarded is None:
            raise
        header = parse_proxy_header(accepted.recv(PROXY_HEADER_BYTES_MAX, socket.MSG_PEEK))
        if header is None:
            raise
    accepted.recv(header[1])
    forwarded(header[0])
    return await _first_record(accepted)


async def _first_record(accepted: socket.socket) -> bytes:
    """Return the first TLS record without taking it from the kernel. Raises NotTls for anything else."""
    accepted.setblocking(False)
    wanted = 5
    for _ in range(25):
        # Have the kernel wake us only when that many bytes have arrived.
        accepted.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, wanted)
        await until_readable(accepted)
        try:
            head = accepted.recv(wanted, socket.MSG_PEEK)
        except BlockingIOError:
            continue
        except ConnectionResetError as e:
            raise e if wanted > 5 else ClosedWithoutData("closed before sending any data") from None
        if head[:1] not in (b"", b"\x16") or head[1:2] not in (b"", b"\x03"):
            raise NotTls("the data received is not TLS")
        if len(head) >= 5:
            length = 5 + int.from_bytes(head[3:5], "big")
            if length > RECORD_BYTES_MAX:
                raise NotTls("the data received is not TLS")
            if len(head) >= length:
                accepted.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
                return head
            if wanted < length:
                wanted = length
                continue
        elif not head:
            raise ClosedWithoutData("closed before sending any data")
        # Woken with too few bytes: the peer has closed its side, or the kernel ignores SO_RCVLOWAT.
        await asyncio.sleep(0.02)
    raise ConnectionResetError("closed during the TLS ClientHello")


def explain(error: BaseException) -> str:
    """Explain a failed handshake or connection to an operator."""
    if lookup := failed_lookup(error):
        return str(lookup)
    text = str(error)
    reason = (getattr(error, "reason", None) or text).upper().replace(" ", "_")
    if "CERTIFICATE_HAS_EXPIRED" in text.upper().replace(" ", "_"):
        return "the peer's certificate has expired (or this machine's clock is wrong)"
    if "NOT_YET_VALID" in text.upper().replace(" ", "_"):
        return "the peer's certificate is not valid yet: compare the clocks of both machines"
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the peer's certificate is not of this cluster: {_WHY_NOT}"
    if "ALERT_CERTIFICATE_EXPIRED" in reason:
        return "the peer says that our certificate has expired (or its clock is wrong)"
    if "ALERT_UNKNOWN_CA" in reason or "ALERT_BAD_CERTIFICATE" in reason or "ALERT_DECRYPT_ERROR" in reason:
        return f"the peer does not trust our certificate: {_WHY_NOT}"
    if "CERTIFICATE_REQUIRED" in reason or "PEER_DID_NOT_RETURN_A_CERTIFICATE" in reason:
        return "no client certificate was presented: the peer is not a cluster node"
    if isinstance(error, ssl.SSLError):
        return f"TLS: {error.reason or text}"
    if isinstance(error, NotTls):
        return "not TLS: another program, or a scan"
    if isinstance(error, TimeoutError):
        return "timed out"
    if isinstance(error, ConnectionRefusedError):
        return "connection refused: nothing listens there"
    if isinstance(error, ConnectionResetError | BrokenPipeError) and (not text or error.errno):
        # A peer that does not trust our certificate usually just disconnects, as do port scans and TCP checks.
        return (
            "the peer closed the connection during the TLS handshake: a scan or a TCP check, it timed out, or it does"
            " not trust our certificate (is `encrypt` the same on both nodes?)"
        )
    if isinstance(error, OSError) and error.strerror:
        return error.strerror[:1].lower() + error.strerror[1:]
    return text or type(error).__name__
