"""Forwarding of queries for names outside our domains to the configured recursors. Replies are not cached.

Recursors are tried one after another, and a dead recursor is tried last. Each query uses a new random ID and source
port, and a reply is accepted only from that recursor with that ID and question. Identical concurrent queries are merged
into one, so a spoofer has only one ID to guess (RFC 5452). Merging also breaks a forwarding loop: a query that a
recursor sends back to us is not forwarded again. The number of queries in flight is limited. A reply keeps the ID and
the letter case of the client's query.
"""

import asyncio
import math
import secrets
import socket
import time
from collections.abc import Sequence

from rostra.dns.alias import Ask
from rostra.dns.message import (
    NAME_BYTES_MAX,
    NOTIMP,
    REFUSED,
    SERVFAIL,
    TYPE_A,
    ParsedRecord,
    Query,
    encode_forwarded,
    encode_labels,
    encode_query,
    is_truncated,
    parse_query,
    read_answers,
)
from rostra.runtime.concurrency.tasks import shield
from rostra.runtime.network import event_loop, names
from rostra.runtime.observability import log as logging
from rostra.wire.values.address import host_port, parse_recursor

IN_FLIGHT_MAX = 256
TIMEOUT_S = 2.0
#: Minimum interval between forwarding-loop probes of a recursor that timed out.
PROBE_EVERY_S = 60.0
#: Minimum interval between liveness checks. They query `localhost`, which a recursor answers itself (RFC 6761).
CHECK_EVERY_S = 5.0
_LOCALHOST = b"\x09localhost\0"
#: After these rcodes, the next recursor is tried.
_FAILURES = (SERVFAIL, NOTIMP, REFUSED)

Address = tuple[str, int]


class Recursor:
    """A client for the configured recursors. `ask` returns a recursor's reply, or None if none responded in time."""

    def __init__(self, recursors: Sequence[str], *, timeout_s: float = TIMEOUT_S, is_random: bool = False) -> None:
        self._recursors = [parse_recursor(r) for r in recursors]
        self._timeout_s = timeout_s
        self._is_random = is_random
        self._log = logging.RateLimited(logging.get("dns"))
        self._in_flight = 0
        self._under_way: dict[tuple[bytes, bool], asyncio.Future[bytes | None]] = {}
        self._silent: dict[Address, bytes] = {}  # timed out, with the queried name
        self._doubted: set[Address] = set()  # due for a liveness check
        self._dead: set[Address] = set()  # failed the liveness check
        self._checked_at: dict[Address, float] = {}
        self._probed_at: dict[Address, float] = {}
        self._probes: dict[bytes, Address] = {}

    @property
    def has_room(self) -> bool:
        return self._in_flight < IN_FLIGHT_MAX

    def close(self) -> None:
        self._recursors = []

    async def ask(self, packet: bytes, *, tcp: bool) -> bytes | None:
        query = parse_query(packet)
        if not isinstance(query, Query):
            return None
        if looping := self._probes.get(query.name):
            self._log.err(
                "forwarding loop: a recursor sends queries back to this agent; set recursors to one that does not",
                key=looping[0],
                recursor=host_port(*looping),
            )
            return None
        self._in_flight += 1
        try:
            answer = await self._ask_once(query, tcp)
        finally:
            self._in_flight -= 1
        return answer and packet[:2] + answer[2:12] + query.question + answer[12 + len(query.question) :]

    async def _ask_once(self, query: Query, tcp: bool) -> bytes | None:
        question = encode_forwarded(query)
        answer = None
        if (first := self._under_way.get((question, tcp))) is not None:
            return await shield(first)
        first = self._under_way[question, tcp] = asyncio.get_running_loop().create_future()
        try:
            order = self._recursors
            order = secrets.SystemRandom().sample(order, len(order)) if self._is_random else order
            for address in sorted(order, key=self._dead.__contains__):
                answer = await self._exchange(address, query.name, question, tcp) or answer
                if answer is not None and answer[3] & 15 not in _FAILURES:
                    break
            return answer
        finally:
            del self._under_way[question, tcp]
            first.set_result(answer)

    async def _exchange(self, address: Address, name: bytes, question: bytes, tcp: bool) -> bytes | None:
        try:
            async with asyncio.timeout(self._timeout_s):
                return await (_ask_tcp if tcp else _ask_udp)(address, secrets.token_bytes(2) + question)
        except TimeoutError:
            self._silent[address] = name
            self._doubted.add(address)
        except OSError, asyncio.IncompleteReadError:
            pass
        return None

    async def find_dead(self) -> None:
        """Check whether the recursors that timed out are still alive, by querying `localhost`.

        A timeout alone does not prove that a recursor is dead, because any client can query a name that is slow to
        resolve.
        """
        now = time.monotonic()
        due = [one for one in self._doubted if now - self._checked_at.get(one, -math.inf) >= CHECK_EVERY_S]
        if due and len(self._recursors) > 1:
            self._checked_at.update(dict.fromkeys(due, now))
            await asyncio.gather(*map(self._check, due))

    async def _check(self, address: Address) -> None:
        try:
            async with asyncio.timeout(self._timeout_s):
                await _ask_udp(address, secrets.token_bytes(2) + encode_query(_LOCALHOST, TYPE_A)[2:])
        except OSError:  # includes TimeoutError
            if address not in self._dead:
                self._log.warn(
                    "recursor does not respond; trying it last", key=address[0], recursor=host_port(*address)
                )
            self._dead.add(address)
            self._doubted.add(address)
        else:
            self._dead.discard(address)
            self._doubted.discard(address)

    async def find_loops(self) -> None:
        """Detect forwarding loops by querying each recursor that timed out for a random name.

        If that query comes back to this agent, `ask` logs the loop.
        """
        while self._silent:
            address, name = self._silent.popitem()
            probe = encode_labels((secrets.token_hex(8),)) + name
            now = time.monotonic()
            if len(probe) > NAME_BYTES_MAX or now - self._probed_at.get(address, -math.inf) < PROBE_EVERY_S:
                continue
            self._probed_at[address] = now
            self._probes[probe] = address
            try:
                await self._exchange(address, name, encode_query(probe, TYPE_A)[2:], False)
            finally:
                del self._probes[probe]

    async def look_up(self, ask: Ask) -> list[ParsedRecord]:
        """Query the recursors, over TCP if needed, and return the answer's records; none if that fails."""
        if not self.has_room:
            return []
        packet = encode_query(ask.name, ask.qtype)
        answer = await self.ask(packet, tcp=False)
        if answer is not None and is_truncated(answer):
            answer = await self.ask(packet, tcp=True)
        return read_answers(answer) if answer is not None else []


def is_answer_to(question: bytes, answer: bytes) -> bool:
    query = parse_query(question)
    if not isinstance(query, Query) or len(answer) < 12 or answer[:2] != question[:2] or not answer[2] & 0x80:
        return False
    name = query.name
    rest = query.question[len(query.name) :]
    asked = answer[12 : 12 + len(query.question)]
    # A reply must echo the question, as a defence against spoofing (RFC 5452 §9.1).
    return answer[4:6] == b"\0\1" and asked[: len(name)].lower() == name and asked[len(name) :] == rest


class _Exchange(asyncio.DatagramProtocol):
    def __init__(self, question: bytes) -> None:
        self._question = question
        self.answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def datagram_received(self, data: bytes, addr: object) -> None:
        if not self.answer.done() and is_answer_to(self._question, data):
            self.answer.set_result(data)

    def error_received(self, exc: Exception) -> None:
        if not self.answer.done():
            self.answer.set_exception(exc)


def _resolved(address: Address) -> Address:
    """Return the IP address of a recursor whose name did not resolve in time at startup. Raises LookupFailed.

    This never waits for the lookup, because the host's resolver may forward it to this agent.
    """
    host, port = address
    return names.recent(host, math.inf).result(host)[0], port


async def _ask_udp(address: tuple[str, int], question: bytes) -> bytes:
    loop = asyncio.get_running_loop()
    family, kind, _, _, remote = (await event_loop.address_infos(*_resolved(address), type=socket.SOCK_DGRAM))[0]
    connected = socket.socket(family, kind)
    try:
        connected.connect(remote)
    except OSError:
        connected.close()
        raise
    transport, exchange = await loop.create_datagram_endpoint(lambda: _Exchange(question), sock=connected)
    try:
        transport.sendto(question)
        return await exchange.answer
    finally:
        exchange.answer.cancel()
        transport.close()


async def _ask_tcp(address: tuple[str, int], question: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(*_resolved(address))
    try:
        writer.write(len(question).to_bytes(2, "big") + question)
        answer = await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big"))
        if not is_answer_to(question, answer):
            raise OSError("the recursor's response does not match the query")
        return answer
    finally:
        writer.close()
