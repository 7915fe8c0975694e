"""Recursors' addresses, in which order they are asked, which answers of theirs count, and loops."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import dnslib
import pytest

from rostra.dns.recurse import Recursor, is_answer_to
from rostra.runtime.observability import log
from rostra.wire.values.address import parse_recursor
from tests.support.dns_floods import query
from tests.support.waiting import eventually


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("192.0.2.1", ("192.0.2.1", 53)),
        ("192.0.2.1:5353", ("192.0.2.1", 5353)),
        ("fd00::1", ("fd00::1", 53)),
        ("[fd00::1]", ("fd00::1", 53)),
        ("[fd00::1]:5353", ("fd00::1", 5353)),
    ],
)
def test_a_recursor_has_an_address_and_perhaps_a_port(text: str, address: Any) -> None:
    assert parse_recursor(text) == address


def test_reply_must_match_id_and_question() -> None:
    question = dnslib.DNSRecord.question("www.example.com")
    question.header.id = 7
    answer = question.reply()
    packed = bytes(answer.pack())
    assert is_answer_to(bytes(question.pack()), packed)
    assert not is_answer_to(bytes(question.pack()), b"\0\0" + packed[2:])
    assert not is_answer_to(bytes(question.pack()), bytes(question.pack()))
    other = dnslib.DNSRecord.question("evil.example.com").reply()
    other.header.id = question.header.id
    assert not is_answer_to(bytes(question.pack()), bytes(other.pack()))
    assert not is_answer_to(bytes(question.pack()), b"\0" * 5)


def test_reply_with_missing_or_different_question_is_ignored() -> None:
    question = dnslib.DNSRecord.question("www.example.com", "A")
    asked = bytes(question.pack())
    bare = asked[:2] + b"\x81\x80\0\0\0\1\0\0\0\0" + bytes(question.reply().pack())[12:]
    assert not is_answer_to(asked, bare)
    other = dnslib.DNSRecord.question("www.example.com", "AAAA").reply()
    other.header.id = question.header.id
    assert not is_answer_to(asked, bytes(other.pack()))
    shouted = dnslib.DNSRecord.question("WWW.example.com", "A").reply()
    shouted.header.id = question.header.id
    assert is_answer_to(asked, bytes(shouted.pack()))


class Upstream(asyncio.DatagramProtocol):
    """Answers all with `rcode`; with None it is silent."""

    def __init__(self, rcode: int | None) -> None:
        self.rcode = rcode
        self.asked: list[tuple[bytes, Any]] = []

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self.address = f"127.0.0.1:{transport.get_extra_info('sockname')[1]}"

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self.asked.append((data, addr))
        if self.rcode is not None:
            self.transport.sendto(data[:2] + bytes((0x81, self.rcode)) + data[4:], addr)


@contextlib.asynccontextmanager
async def upstreams(*rcodes: int | None) -> AsyncIterator[list[Upstream]]:
    found = [Upstream(rcode) for rcode in rcodes]
    for one in found:
        await asyncio.get_running_loop().create_datagram_endpoint(lambda one=one: one, local_addr=("127.0.0.1", 0))  # type: ignore[misc]
    yield found
    for one in found:
        one.transport.close()


@pytest.mark.parametrize(
    ("rcodes", "rcode", "asked"), [((2, 5, 0), 0, [1, 1, 1]), ((3, 0), 3, [1, 0]), ((2, 5), 5, [1, 1])]
)
async def test_next_recursor_is_tried_after_a_failure_rcode(
    rcodes: tuple[int, ...], rcode: int, asked: list[int]
) -> None:
    async with upstreams(*rcodes) as found:
        answer = await Recursor([one.address for one in found], timeout_s=60).ask(query("a.example"), tcp=False)
        assert answer is not None
        assert answer[3] == rcode
        assert [len(one.asked) for one in found] == asked


async def test_random_strategy_varies_the_first_recursor() -> None:
    async with upstreams(0, 0) as found:
        recursor = Recursor([one.address for one in found], timeout_s=60, is_random=True)
        for _ in range(60):
            await recursor.ask(query("a.example"), tcp=False)
        assert all(one.asked for one in found)


async def test_a_dead_recursor_is_asked_last_until_it_answers_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rostra.dns.recurse.CHECK_EVERY_S", 0.0)
    async with upstreams(None, None) as (first, second):
        recursor = Recursor([first.address, second.address], timeout_s=0.01)

        async def rcode() -> int:
            answer = await recursor.ask(query("b.example"), tcp=False)
            assert answer is not None
            return answer[3]

        assert await recursor.ask(query("a.example"), tcp=False) is None
        first.rcode = 0
        second.rcode = 3
        recursor._timeout_s = 60
        assert await rcode() == 0  # one slow name, which anybody can ask for, changes no order
        first.rcode = None
        second.rcode = None
        recursor._timeout_s = 0.01
        await recursor.find_dead()
        first.rcode = None
        second.rcode = 3
        recursor._timeout_s = 60
        checking = asyncio.create_task(recursor.find_dead())
        await eventually(lambda: len(recursor._dead) == 1)
        assert await rcode() == 3
        assert sum(b"\1b" in data[12:] for data, _ in first.asked) == 1
        checking.cancel()
        await asyncio.gather(checking, return_exceptions=True)
        first.rcode = 0
        await recursor.find_dead()
        assert await rcode() == 0


async def test_identical_queries_share_one_exchange() -> None:
    cookie = b"\0\x0c\0\x0a\0\x08" + 8 * b"c"
    packets = [query(name, qid=n, edns=1232) for n, name in enumerate(("a.example", "A.eXample"))]
    async with upstreams(0) as (upstream,):
        recursor = Recursor([upstream.address], timeout_s=60)
        answers = await asyncio.gather(*(recursor.ask(p, tcp=False) for p in (packets[0][:-2] + cookie, packets[1])))
        assert answers == [packet[:2] + b"\x81\0" + packet[4:] for packet in packets]
        assert len(upstream.asked) == 1


async def test_forwarding_loop_is_stopped_and_logged() -> None:
    lines: list[str] = []
    leave = log.follow(lines.append, "err")
    async with upstreams(None) as (upstream,):
        recursor = Recursor([upstream.address], timeout_s=0.01)
        assert await asyncio.gather(*(recursor.ask(query("a.example"), tcp=False) for _ in range(2))) == [None, None]
        recursor._timeout_s = 60  # the probe waits for this test
        probing = asyncio.create_task(recursor.find_loops())

        def probes() -> list[bytes]:
            return [data for data, _ in upstream.asked if data[12] == 16]

        await eventually(probes)
        assert len(upstream.asked) <= 2
        assert await recursor.ask(probes()[0], tcp=False) is None
        probing.cancel()
        await asyncio.gather(probing, return_exceptions=True)
    await eventually(lambda: any("forwarding loop" in line and upstream.address in line for line in lines))
    leave()
