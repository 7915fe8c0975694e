"""The DNS server's UDP and TCP sockets, on one port at each configured address.

A query whose reply is cached in `Resolver.fast_path` is answered at once. `Resolver.resolve` answers the others within
the event loop's time budget (`wire/transport/scheduler.py`). When the budget is spent, TCP connections pause and
datagrams are queued. A query whose catalog data is still loading is set aside (*parked*), and one task answers all
queries that wait for the same data. Parked queries, queued datagrams, connections and their buffers are all limited. No
packet can cause an exception that leaves this module.
"""

import asyncio
import errno
import socket
import struct
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import cast

from rostra.dns.alias import Ask, Known
from rostra.dns.answer import DnsConfig
from rostra.dns.load_shedding import Backlog
from rostra.dns.message import SERVFAIL, ParsedRecord, Query, parse_query
from rostra.dns.rate_limit import AMPLIFICATION_MAX, UNTRUSTED_BYTES_MAX, UntrustedClients, over_tcp
from rostra.dns.recurse import Recursor
from rostra.dns.resolver import AliasLookup, Count, Draw, Explain, Resolver
from rostra.dns.source import Loading, Source
from rostra.dns.watches import Wait
from rostra.dns.wildcard import WildcardTransport
from rostra.runtime.clocks.ticks import until_tick_s
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.network import listeners
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as logging
from rostra.runtime.observability.metrics import Histogram, Metrics
from rostra.runtime.process import stored_sockets
from rostra.wire.errors import Conflict, RostraError
from rostra.wire.transport.scheduler import Scheduler, get_scheduler
from rostra.wire.values.address import host_port

#: Limit of immediate replies that are timed per second. Timing a whole flood would be too slow.
TIMED_MAX = 500
#: The end of a PTR query's question.
_REVERSE = b"\x04arpa\x00\x00\x0c"

log = logging.get("dns")

PARKED_MAX = 4096
READY_TIMEOUT_S = 2.0
#: Limits of time and rounds for resolving one query's aliases through recursors. Clients wait no longer.
LOOK_TIMEOUT_S = 3.0
LOOKS_MAX = 6
#: The limit on explanations started per second. One costs as much as hundreds of answers.
EXPLAINED_MAX = 20
#: The limit on explanations in progress.
EXPLAINING_MAX = 4
TCP_CONNECTIONS_MAX = 512
TCP_IDLE_S = 10.0
TCP_QUERY_BYTES_MAX = 4096
TCP_WAITING_MAX = 32
TCP_UNREAD_BYTES_MAX = 256 << 10
UDP_BUFFER_BYTES = 4 << 20
#: Memory limit of the queue of datagrams, including an overhead for each. The kernel would not drop them sooner.
LINE_BYTES_MAX = 2 << 20
_KEPT_BYTES = 300
#: Check for overload after this many datagrams.
_BACKLOG_CHECK_EVERY = 64
#: Linux's SO_MEMINFO socket option returns nine numbers. We read two: the queued bytes and the dropped datagrams.
_SO_MEMINFO = 55
_MEMINFO = struct.Struct("I28xI")

#: Each reason for a SERVFAIL is logged at most once in this time.
FAILURE_LOG_S = 60.0
TOKEN_REFUSED = "the servers refuse the DNS token"  # noqa: S105
NO_CATALOG = "no server has sent the list of services yet"
NO_DATACENTER = "a datacenter or peer is unreachable or refuses the DNS token, and its last known data has no answer"
NOT_LOADED = "the data for this name was refused, or did not arrive in time"
TOO_MANY_PARKED = "too many queries are waiting for data from the servers"
TOO_MANY_FORWARDED = "too many queries are waiting for the recursors"
RECURSORS_SILENT = "no recursor responded"
RECURSORS_FAILED = "the recursors responded with SERVFAIL"
TOO_MANY_EXPLAINED = "too many explanations were requested"
NOT_EXPLAINED = "the explanation failed; `rostra dns explain` shows why"

#: 127.0.0.53:53, where systemd-resolved listens, as the kernel's table of sockets has it.
_RESOLVED = ": 3500007F:0035 "

_Address = tuple[str, int]
Reply = Callable[[bytes], None]
#: Returns the lines that explain a name in wire form. Raises RostraError.
Explainer = Callable[[bytes], Awaitable[Sequence[str]]]


class DnsServer:
    """The DNS server. Call `await start()` and `await stop()`. If `port` is 0, `start` sets it to the bound port."""

    def __init__(
        self,
        config: DnsConfig,
        source: Source,
        *,
        hosts: Sequence[str] = ("127.0.0.1",),
        port: int = 8600,
        count: Count | None = None,
        explain: Explainer | None = None,
        tcp_idle_s: float = TCP_IDLE_S,
    ) -> None:
        self.resolver = Resolver(config, source, count=count)
        self.port = port
        #: Latency in milliseconds of forward queries. Fast path replies are not timed.
        self.of_names = Histogram()
        #: The same for reverse queries.
        self.of_addresses = Histogram()
        self._timed = self._untimed = 0  # in this second
        self.tcp_idle_s = tcp_idle_s
        self.connections: set[_TcpConnection] = set()
        self._hosts = tuple(hosts)
        self.untrusted = UntrustedClients(config.trusted_networks, config.rate_limit)
        self.limited = 0  # queries of untrusted clients that were redirected to TCP
        self._recursor = _recursor_of(config)
        self._explain = explain
        self._explained = self._explaining = 0
        self._parked: dict[int, list[tuple[bytes, Reply, bool]]] = {}
        self._parked_count = 0
        self._queue: deque[tuple[bytes, Reply]] = deque()
        self._queue_bytes = 0
        self.turns: Scheduler  # the loop's, from `start` on
        self._tasks = Tasks("dns")
        self._failures = logging.RateLimited(log, FAILURE_LOG_S)
        self._udp: list[asyncio.BaseTransport] = []
        self._tcp: list[asyncio.Server] = []
        self._ticker: asyncio.TimerHandle | None = None

    def measure(self, metrics: Metrics) -> None:
        metrics.alias("dns.domain_query", self.of_names)
        metrics.alias("dns.ptr_query", self.of_addresses)
        for name in ("queries", "nxdomain", "servfail", "stale_queries", "dropped_queries"):
            metrics.count(f"dns.{name}", 0)  # a counter that starts above 0 would hide its first increase
        metrics.total("dns.limited_queries", lambda: self.limited)
        metrics.gauge("dns.age_seconds", lambda: self.resolver.age_s)

    def follow(self, config: DnsConfig) -> None:
        """Apply a new configuration."""
        self.resolver.follow(config)
        self._recursor = _recursor_of(config)

    def use_source(self, source: Source) -> None:
        """Switch to another source, such as that of a new token. Queries wait until it has loaded.

        Parked queries move to it too, because the previous source may never load, or may reveal more.
        """
        self.resolver.ask(source)
        names = self.resolver.expect_names(READY_TIMEOUT_S)
        parked = [query for waiting in self._parked.values() for query in waiting]
        for waiting in self._parked.values():
            waiting.clear()
        self._parked_count -= len(parked)
        for query in parked:
            self._park(names, *query)

    async def start(self) -> None:
        """Bind the sockets and start serving. Raises Conflict, with a hint for the operator, if binding fails."""
        self.turns = get_scheduler()
        self.port = await self.listen(self._hosts, self.port)
        self._ticker = asyncio.get_running_loop().call_later(1.0, self._tick)

    async def listen(self, hosts: Sequence[str], port: int) -> int:
        """Serve on these addresses too, unless that is already so. Return the bound port. Raises Conflict."""
        loop = asyncio.get_running_loop()
        if {(host, port) for host in hosts} <= {udp.get_extra_info("sockname")[:2] for udp in self._udp}:
            return port
        pairs = bind_pairs(hosts, port)
        port = int(pairs[0][0].getsockname()[1])
        try:
            while pairs:
                udp, tcp = pairs[0]
                self._udp.append(await self._serve_udp(udp))
                self._tcp.append(await loop.create_server(lambda: _TcpConnection(self), sock=tcp, backlog=256))
                pairs.pop(0)
        finally:
            _close_all(pairs)
        return port

    def stop_listening(self, host: str, port: int) -> None:
        """Close the UDP and TCP listeners on one address."""
        at = [udp.get_extra_info("sockname")[:2] for udp in self._udp].index((host, port))
        self._udp.pop(at).close()
        self._tcp.pop(at).close()

    async def _serve_udp(self, udp: socket.socket) -> asyncio.BaseTransport:
        host = udp.getsockname()[0]
        protocol = _OpenUdpProtocol if self.untrusted.can_reach(host) else _UdpProtocol
        if host in ("0.0.0.0", "::"):
            return WildcardTransport(udp, protocol(self, udp))
        transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(partial(protocol, self, udp), sock=udp)
        return transport

    async def stop(self) -> None:
        """Close all sockets and connections. Queries that still wait for catalog data get no reply."""
        if self._ticker is not None:
            self._ticker.cancel()
        for transport in self._udp:
            transport.close()
        for server in self._tcp:
            server.close()
        for connection in list(self.connections):
            connection.abort()
        if self._recursor is not None:
            self._recursor.close()
        await self._tasks.stop()
        self.resolver.close()

    def answer(self, packet: bytes, reply: Reply, *, tcp: bool, began: float = 0.0) -> None:
        """Resolve a query and pass the reply to `reply`, at once or later. Never raises.

        `reply` is called at most once, and not at all for a packet that must be ignored.
        """
        try:
            if not began and self._timed < TIMED_MAX:
                began = perf_counter()
            found = self.resolver.resolve(packet, tcp=tcp)
            if found is None:
                return
            if isinstance(found, bytes):
                if began:
                    self._timed += 1
                    timer = self.of_names if packet.find(_REVERSE) < 0 else self.of_addresses
                    timer.add((perf_counter() - began) * 1000)
                else:
                    self._untimed += 1
                if found[3] & 15 == SERVFAIL:
                    self._log_failure(packet, self._source_problem() or NO_DATACENTER)
                reply(found)
            elif isinstance(found, Wait):
                self._park(found.view, packet, reply, tcp)
            elif isinstance(found, AliasLookup):
                self._look(found, packet, reply, tcp)
            elif isinstance(found, Explain):
                self._start_explanation(found.name, packet, reply, tcp)
            else:
                self._forward(packet, reply, tcp)
        except Exception as e:
            conditions.report_defect("DNS", e, query=packet[:300].hex())

    def receive(self, packet: bytes, reply: Reply) -> None:
        """Answer a datagram at once if the scheduler's budget allows. Otherwise queue it, or drop it if the queue is
        full.
        """
        if not self._queue and self.turns.begin():
            self.answer(packet, reply, tcp=False)
            return
        size = len(packet) + _KEPT_BYTES
        if self._queue_bytes + size > LINE_BYTES_MAX:
            self.resolver.dropped += 1
            return
        if not self._queue:
            self.turns.queue(self._answer_queue, of_many=True)
        self._queue.append((packet, reply))
        self._queue_bytes += size

    def _answer_queue(self) -> None:
        line = self._queue
        room = self.turns.has_budget
        while line:
            packet, reply = line.popleft()
            self._queue_bytes -= len(packet) + _KEPT_BYTES
            self.answer(packet, reply, tcp=False)
            if line and not room():
                self.turns.queue(self._answer_queue, of_many=True)
                return

    def _park(self, view: Loading, packet: bytes, reply: Reply, tcp: bool) -> None:
        if self._parked_count >= PARKED_MAX:
            self._fail(packet, reply, TOO_MANY_PARKED)
            return
        self._parked_count += 1
        waiting = self._parked.get(id(view))
        if waiting is not None:
            waiting.append((packet, reply, tcp))
            return
        self._parked[id(view)] = [(packet, reply, tcp)]
        self._tasks.start("wait for a view", self._answer_when_ready(view))

    async def _answer_when_ready(self, view: Loading) -> None:
        began = perf_counter()
        try:
            is_ready = await view.ready(READY_TIMEOUT_S)
        except Exception as e:
            conditions.report_defect("DNS", e)
            is_ready = False
        finally:
            waiting = self._parked.pop(id(view))
        await self.turns.wait_turn()
        for packet, reply, tcp in waiting:
            if not self.turns.has_budget():
                await self.turns.wait_turn()
            self._parked_count -= 1
            if is_ready and view.is_ready:
                self.answer(packet, reply, tcp=tcp, began=began)
            else:
                self._fail(packet, reply, self._source_problem() or NOT_LOADED)

    def _look(self, found: AliasLookup, packet: bytes, reply: Reply, tcp: bool) -> None:
        if self._recursor is None or not self._recursor.has_room:
            self._reply_with({}, packet, reply, tcp)
            return
        self._tasks.start("look up", self._look_up(self._recursor, found, packet, reply, tcp))

    async def _look_up(self, recursor: Recursor, found: AliasLookup, packet: bytes, reply: Reply, tcp: bool) -> None:
        known: dict[Ask, list[ParsedRecord]] = {}
        again: object = found
        try:
            async with asyncio.timeout(LOOK_TIMEOUT_S):
                for _ in range(LOOKS_MAX):
                    records = await asyncio.gather(*map(recursor.look_up, found.asks))
                    known.update(zip(found.asks, records))
                    again = await self._resolve_when_loaded(packet, tcp, known, may_ask=True)
                    if not isinstance(again, AliasLookup):
                        break
                    found = again
        except TimeoutError:
            pass
        except Exception as e:
            conditions.report_defect("DNS", e, query=packet[:300].hex())
        if isinstance(again, AliasLookup):  # a large service's plan may have expired during the lookups
            with conditions.contain("DNS"), suppress(TimeoutError):
                async with asyncio.timeout(READY_TIMEOUT_S):
                    await self._resolve_when_loaded(packet, tcp, known, may_ask=False)
        self._reply_with(known, packet, reply, tcp)
        await recursor.find_dead()

    async def _resolve_when_loaded(self, packet: bytes, tcp: bool, known: Known, *, may_ask: bool) -> object:
        while True:
            await self.turns.wait_turn()
            found = self.resolver.resolve(packet, tcp=tcp, known=known, may_ask=may_ask)
            if not isinstance(found, Wait) or not await found.view.ready(READY_TIMEOUT_S):
                return found

    def _reply_with(self, known: dict[Ask, list[ParsedRecord]], packet: bytes, reply: Reply, tcp: bool) -> None:
        """Send a reply with as much of a CNAME chain as has been resolved, without querying the recursors again.

        The reply has at least the first CNAME.
        """
        try:
            answer = self.resolver.resolve(packet, tcp=tcp, known=known, may_ask=False)
        except Exception as e:
            conditions.report_defect("DNS", e, query=packet[:300].hex())
            answer = None
        if isinstance(answer, bytes):
            if answer[3] & 15 == SERVFAIL:
                self._log_failure(packet, self._source_problem() or NO_DATACENTER)
            reply(answer)
        else:
            self._fail(packet, reply, self._source_problem() or NOT_LOADED)

    def _forward(self, packet: bytes, reply: Reply, tcp: bool) -> None:
        if self._recursor is None or not self._recursor.has_room:
            self._fail(packet, reply, TOO_MANY_FORWARDED)
            return
        self._tasks.start("recurse", self._recurse(self._recursor, packet, reply, tcp))

    async def _recurse(self, recursor: Recursor, packet: bytes, reply: Reply, tcp: bool) -> None:
        answer = await recursor.ask(packet, tcp=tcp)
        await self.turns.wait_turn()
        if answer is None:
            self._fail(packet, reply, RECURSORS_SILENT)
        else:
            if answer[3] & 15 == SERVFAIL:
                self._log_failure(packet, RECURSORS_FAILED)
            reply(answer)
        await recursor.find_dead()
        await recursor.find_loops()

    def _start_explanation(self, name: bytes, packet: bytes, reply: Reply, tcp: bool) -> None:
        if self._explain is None or self._explained >= EXPLAINED_MAX or self._explaining >= EXPLAINING_MAX:
            self._fail(packet, reply, TOO_MANY_EXPLAINED)
            return
        self._explained += 1
        self._explaining += 1
        self._tasks.start("explain", self._send_explanation(self._explain, name, packet, reply, tcp))

    async def _send_explanation(self, explain: Explainer, name: bytes, packet: bytes, reply: Reply, tcp: bool) -> None:
        try:
            await self.turns.wait_turn()
            reply(self.resolver.explain_reply(packet, await explain(name), tcp=tcp))
        except Exception as e:
            if not isinstance(e, RostraError):
                conditions.report_defect("DNS", e, query=packet[:300].hex())
            self._fail(packet, reply, NOT_EXPLAINED)
        finally:
            self._explaining -= 1

    def _fail(self, packet: bytes, reply: Reply, reason: str) -> None:
        self._log_failure(packet, reason)
        answer = self.resolver.fail(packet)
        if answer is not None:
            reply(answer)

    def _source_problem(self) -> str:
        """Return why the local catalog cannot be used, or ""."""
        source = self.resolver.source
        if source.is_ready:
            return ""
        return TOKEN_REFUSED if source.refusal else NO_CATALOG

    def _log_failure(self, packet: bytes, reason: str) -> None:
        query = parse_query(packet)
        if isinstance(query, Query):
            self._failures.warn("query failed with SERVFAIL", key=reason, name=".".join(query.labels), reason=reason)

    def _tick(self) -> None:
        self.of_names.add_instants(self.resolver.fast_path_hits + self._untimed)
        self._timed = self._untimed = self._explained = 0
        self.untrusted.tick()
        loop = asyncio.get_running_loop()
        self._ticker = loop.call_later(until_tick_s(1.0), self._tick)
        try:
            self.resolver.tick()
        except Exception as e:
            conditions.report_defect("DNS", e)
        now = loop.time()
        for connection in list(self.connections):
            connection.close_if_idle(now, self.tcp_idle_s)


def _recursor_of(config: DnsConfig) -> Recursor | None:
    if not config.recursors:
        return None
    return Recursor(config.recursors, timeout_s=config.recursor_timeout_s, is_random=config.is_recursor_random)


def _waiting_and_lost(udp: socket.socket) -> tuple[int, int]:
    try:
        waiting, lost = _MEMINFO.unpack(udp.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _MEMINFO.size))
    except OSError, struct.error:  # the kernel does not support SO_MEMINFO
        return 0, 0
    return waiting, lost


class _UdpProtocol(asyncio.DatagramProtocol):
    def __init__(self, server: DnsServer, udp: socket.socket) -> None:
        self._server = server
        self._backlog = Backlog(partial(_waiting_and_lost, udp), perf_counter)
        self._until_backlog_check = _BACKLOG_CHECK_EVERY
        self._resolver = server.resolver
        self._fast_path: dict[bytes, Draw] = server.resolver.fast_path
        self._blocked = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.DatagramTransport, transport)
        self._sendto = self._transport.sendto

    def datagram_received(self, data: bytes, addr: _Address) -> None:
        self._until_backlog_check -= 1
        if self._until_backlog_check <= 0:
            if not self._backlog.admits(addr):
                self._resolver.dropped += 1
                return
            self._until_backlog_check = 0 if self._backlog.is_behind else _BACKLOG_CHECK_EVERY
        render = self._fast_path.get(data[2:])  # the query without its ID
        if render is not None and not self._blocked:
            self._resolver.fast_path_hits += 1
            try:
                self._sendto(data[:2] + render(), addr)
            except OSError:
                pass  # the sender's address is unusable, or the send buffer is full
        else:
            self._server.receive(data, lambda reply: self._reply(reply, addr))

    def _reply(self, reply: bytes, addr: _Address) -> None:
        if self._blocked or self._transport.is_closing():
            return  # drop the reply, so that the send buffer cannot grow
        try:
            self._sendto(reply, addr)
        except OSError:
            pass

    def pause_writing(self) -> None:
        self._blocked = True

    def resume_writing(self) -> None:
        self._blocked = False

    def error_received(self, exc: Exception) -> None:
        pass  # an ICMP error about somebody's closed port


class _OpenUdpProtocol(_UdpProtocol):
    """A UDP listener that untrusted clients can reach, with rate and size limits. Other listeners trust all clients."""

    def datagram_received(self, data: bytes, addr: _Address) -> None:
        untrusted = self._server.untrusted
        if untrusted.is_trusted(addr[0]):
            _UdpProtocol.datagram_received(self, data, addr)
        elif not self._backlog.admits(addr):
            self._resolver.dropped += 1
        elif untrusted.admits(addr[0]):
            self._server.receive(data, partial(self._reply_if_small, data, addr))
        else:
            self._send_to_tcp(data, addr)

    def _reply_if_small(self, data: bytes, addr: _Address, reply: bytes) -> None:
        if len(reply) <= min(AMPLIFICATION_MAX * len(data), UNTRUSTED_BYTES_MAX):
            self._reply(reply, addr)
        else:
            self._send_to_tcp(data, addr)

    def _send_to_tcp(self, data: bytes, addr: _Address) -> None:
        self._server.limited += 1
        if reply := over_tcp(data):
            self._reply(reply, addr)


class _TcpConnection(asyncio.Protocol):
    """A DNS connection over TCP. Queries may be pipelined, and replies are sent in any order (RFC 7766).

    The socket is not read while complete queries are buffered. Such queries wait until the event loop has time for
    them, until earlier queries are answered, or until the client has read earlier replies.
    """

    def __init__(self, server: DnsServer) -> None:
        self._server = server
        self._turns = server.turns
        self._buffer = bytearray()
        self._waiting = 0
        self._is_in_line = False
        self._paused = False
        self._ended = False
        self._lost = False
        self._clock = asyncio.get_running_loop().time
        self._last = self._clock()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=TCP_UNREAD_BYTES_MAX)
        connections = self._server.connections
        if len(connections) >= TCP_CONNECTIONS_MAX:
            min(connections, key=lambda c: c._last).abort()
        connections.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._server.connections.discard(self)
        self._lost = True
        self._buffer.clear()

    def abort(self) -> None:
        self._server.connections.discard(self)
        self._transport.abort()

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        self._resume()

    def eof_received(self) -> bool:
        self._ended = True
        self._resume()
        return True  # stay open until all queries are answered

    def pause_writing(self) -> None:
        self._paused = True

    def resume_writing(self) -> None:
        self._paused = False
        self._resume()

    def close_if_idle(self, now: float, idle_s: float) -> None:
        """Close the connection if no complete query arrived for `idle_s`. Trickling single bytes does not keep
        it open.
        """
        if now - self._last > idle_s:
            if self._paused or self._waiting:
                self.abort()
            else:
                self._transport.close()

    def _resume(self) -> None:
        """Handle the buffered queries now or, if the event loop's time budget is spent, when the scheduler
        calls back.
        """
        if self._is_in_line:
            return
        if self._turns.begin():
            self._handle()
        else:
            self._wait_in_line()

    def _wait_in_line(self) -> None:
        self._is_in_line = True
        self._transport.pause_reading()
        self._turns.queue(self._handle)

    def _handle(self) -> None:
        self._is_in_line = False
        if self._lost or self._transport.is_closing():
            return
        buffer = self._buffer
        at = 0
        while not self._paused and self._waiting < TCP_WAITING_MAX and len(buffer) - at >= 2:
            size = buffer[at] << 8 | buffer[at + 1]
            if not 12 <= size <= TCP_QUERY_BYTES_MAX:
                buffer.clear()
                self._transport.close()
                return
            if len(buffer) - at < 2 + size:
                break
            if at and not self._turns.has_budget():
                del buffer[:at]
                self._wait_in_line()
                return
            packet = bytes(buffer[at + 2 : at + 2 + size])
            at += 2 + size
            self._last = self._clock()
            self._ask(packet)
        del buffer[:at]
        if self._ended and not self._waiting and not self._paused:
            self._transport.close()
        elif len(buffer) > TCP_QUERY_BYTES_MAX + 2:
            self._transport.pause_reading()
        elif not self._ended:
            self._transport.resume_reading()

    def _ask(self, packet: bytes) -> None:
        is_now = True
        answered = False

        def reply(answer: bytes) -> None:
            nonlocal answered
            if answered:
                return
            answered = True
            if not self._transport.is_closing():
                self._transport.write(len(answer).to_bytes(2, "big") + answer)
            if not is_now:
                self._waiting -= 1
                self._resume()

        self._server.answer(packet, reply, tcp=True)
        is_now = False
        if not answered:
            self._waiting += 1


# -- sockets ------------------------------------------------------------------------------------------------------


def bind_pairs(hosts: Sequence[str], port: int) -> list[tuple[socket.socket, socket.socket]]:
    """Bind a UDP and a TCP socket for each host, all on one port (any free one for 0). Raises Conflict."""
    for attempt in range(20):
        pairs: list[tuple[socket.socket, socket.socket]] = []
        try:
            chosen = port
            for host in hosts:
                pairs.append(_bind_pair(host, chosen))
                chosen = pairs[0][0].getsockname()[1]
            return pairs
        except Conflict as e:
            _close_all(pairs)
            is_taken = isinstance(e.__cause__, OSError) and e.__cause__.errno == errno.EADDRINUSE
            if port or not is_taken or attempt == 19:
                raise
    raise AssertionError("unreachable")


def _bind_pair(host: str, port: int) -> tuple[socket.socket, socket.socket]:
    kept = stored_sockets.claim("dns/udp", host, port), stored_sockets.claim("dns/tcp", host, port)
    if kept[0] is not None and kept[1] is not None:
        return kept[0], kept[1]
    transport = "udp"
    bound = port
    try:
        with ExitStack() as on_error:
            udp = on_error.enter_context(listeners.new_socket(host, socket.SOCK_DGRAM))
            udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, UDP_BUFFER_BYTES)
            udp.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, UDP_BUFFER_BYTES)
            udp.bind((host, port))
            transport = "tcp"
            bound = udp.getsockname()[1]
            tcp = listeners.listen(host, bound, 256)
            on_error.pop_all()
    except OSError as e:
        where = f"{host_port(host, bound)}/{transport}"
        raise Conflict(
            f"DNS cannot listen on {where}: {e.strerror}; {bind_error_hint(e.errno, port, _udp_sockets())}"
        ) from e
    stored_sockets.register("dns/udp", host, port, udp.fileno())
    stored_sockets.register("dns/tcp", host, port, tcp.fileno())
    return udp, tcp


def bind_error_hint(error: int | None, port: int, udp_sockets: str) -> str:
    """Return what an operator can do about a failed bind. `udp_sockets` is the content of /proc/net/udp."""
    if error == errno.EACCES:
        return "a port below 1024 needs CAP_NET_BIND_SERVICE: give it by AmbientCapabilities= in the agent's unit"
    if error in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
        return "choose another address with -client or addresses.dns"
    if error == errno.EADDRINUSE and port == 53 and _RESOLVED in udp_sockets:
        return (
            "systemd-resolved has 127.0.0.53:53: leave ports.dns at 8600 and run `rostra dns setup -apply`,"
            " or name single addresses in addresses.dns"
        )
    return "choose another port with -dns-port or ports.dns (-1 turns DNS off)"


def _udp_sockets() -> str:
    with suppress(OSError):
        return Path("/proc/net/udp").read_text(encoding="ascii")
    return ""


def _close_all(pairs: Sequence[tuple[socket.socket, socket.socket]]) -> None:
    for pair in pairs:
        for s in pair:
            s.close()
