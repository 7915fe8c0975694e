"""Fuzz DNS over UDP and TCP: no packet crashes or hangs the agent, or is amplified tenfold for an untrusted client.

    make fuzz-dns N=1000000 [SEED=…]      against a development agent that it starts

The agent has a large service, an alias, a prepared query, and a recursor that refuses everything. Of every three
batches, one comes from a trusted address, one from an untrusted address, and one over TCP. Each packet of a batch has
its own id, so every reply is compared with its query. A batch ends when every packet that deserves a reply has one.
"""

import argparse
import contextlib
import random
import socket
import time
from collections.abc import Iterator
from dataclasses import dataclass

import psutil

from tests.support.dns_floods import AAAA, ANY, SRV, TXT, A, framed, query
from tests.support.processes import Agent, Processes, eventually, free_port, new_host, processes

BATCH = 50
#: No reply for so long is a hang.
SILENT_S = 60.0
TRUSTED = "127.0.0.1"
UNTRUSTED = "127.0.1.1"
NAMES = [
    "web.service.consul",
    "_web._tcp.service.consul",
    "packets.node.consul",
    "consul",
    "1.0.0.10.in-addr.arpa",
    "x",
    "big.service.consul",
    "ext.service.consul",
    "near.query.consul",
    "_explain.big.service.consul",
]
TYPES = [A, TXT, AAAA, SRV, ANY, 2, 5, 6, 12, 15, 252]


@dataclass
class Seen:
    packets: int = 0
    replies: int = 0
    answers: int = 0  # replies with records
    amplification: float = 0.0  # the maximum for an untrusted client's datagrams
    trusted_amplification: float = 0.0


def mutated(chance: random.Random) -> bytes:
    """A query with some of its bytes changed, cut, doubled or exchanged for those of another one."""
    packet = bytearray(
        query(chance.choice(NAMES), chance.choice(TYPES), edns=chance.choice((0, 0, 512, 1232, 4096, 65535)))
    )
    if chance.random() < 0.3:
        size = chance.randrange(20)
        option = chance.choice((8, 10, 3)).to_bytes(2, "big") + size.to_bytes(2, "big") + chance.randbytes(size)
        if chance.random() < 0.3:  # a client's subnet that can be read
            family, bits = chance.choice(((1, chance.randrange(33)), (2, chance.randrange(129))))
            option = bytes((0, 8, 0, 4 + (bits + 7) // 8, 0, family, bits, 0)) + chance.randbytes((bits + 7) // 8)
        packet += b"\0\0\x29\x10\0\0\0\0\0" + len(option).to_bytes(2, "big") + option
        packet[11] = chance.choice((1, 1, 2, 9))
    for _ in range(chance.choice((0, 1, 1, 2, 4, 16))):
        at = chance.randrange(len(packet))
        match chance.randrange(5):
            case 0:
                packet[at] = chance.randrange(256)
            case 1:
                packet[at] ^= 1 << chance.randrange(8)
            case 2:
                del packet[at : at + chance.randrange(1, 8)]
            case 3:
                packet[at:at] = chance.randbytes(chance.randrange(1, 64))
            case 4:
                packet[at : at + 2] = b"\xc0" + bytes([chance.randrange(64)])
        if not packet:
            return b""
    return bytes(packet)


def assert_whole(reply: bytes) -> None:
    """Its counts are those of what follows, to the last byte. (dnslib refuses labels of other bytes than text.)"""
    questions, *records = (int.from_bytes(reply[at : at + 2], "big") for at in (4, 6, 8, 10))
    at = 12

    def skip_name() -> int:
        here = at
        while reply[here]:
            if reply[here] >= 0xC0:
                assert (reply[here] & 0x3F) << 8 | reply[here + 1] < here
                return here + 2
            assert reply[here] < 64
            here += 1 + reply[here]
        return here + 1

    for _ in range(questions):
        at = skip_name() + 4
    for _ in range(sum(records)):
        at = skip_name()
        at += 10 + int.from_bytes(reply[at + 8 : at + 10], "big")
    assert at == len(reply)


def target(started: Processes) -> Agent:
    """Run the agent without a rate limit for untrusted clients, which would suppress the replies to measure."""
    host = new_host()
    limits = f'-hcl=dns_config {{ trusted_networks = ["{TRUSTED}/32"] rate_limit = 0 }}'
    agent = started.dev("packets", limits, f"-recursor={host}:{free_port(host)}")
    services = [{"Service": "big", "ID": f"big{n}", "Address": f"10.1.0.{n}"} for n in range(60)]
    services += [{"Service": "ext", "Address": "www.example.com"}, {"Service": "web", "Address": "10.0.0.1"}]
    for service in services:
        agent.api.done("/v1/catalog/register", {"Node": "far", "Address": "10.9.9.9", "Service": service})
    assert agent.api.request("POST", "/v1/query", {"Name": "near", "Service": {"Service": "big", "Near": "_ip"}}).json()
    eventually("DNS has them", lambda: agent.dig("web.service.consul", tcp=True) == ["10.0.0.1"])
    return agent


def fuzz(agent: Agent, seed: int, count: int) -> Seen:
    """Raises AssertionError, or TimeoutError for a hang."""
    chance = random.Random(seed)
    seen = Seen()
    where = (agent.host, agent.ports.dns)
    while seen.packets < count:
        way = seen.packets // BATCH % 3
        packets = [mutated(chance) for _ in range(min(BATCH, count - seen.packets))]
        packets = [(n.to_bytes(2, "big") + packet[2:])[: len(packet)] for n, packet in enumerate(packets)]
        replies = _over_tcp(where, packets) if way == 2 else _over_udp(where, (TRUSTED, UNTRUSTED)[way], packets)
        for reply in replies:
            packet = packets[int.from_bytes(reply[:2], "big")]
            assert _is_question(packet) and reply[2] & 0x80, packet.hex()  # noqa: PT018
            assert_whole(reply)
            seen.replies += 1
            seen.answers += reply[6:8] != b"\0\0"
            if way == 0:
                seen.trusted_amplification = max(seen.trusted_amplification, len(reply) / len(packet))
            elif way == 1:
                seen.amplification = max(seen.amplification, len(reply) / len(packet))
                assert seen.amplification <= 10, packet.hex()
        seen.packets += len(packets)
    assert "internal error" not in agent.process.log, agent.process.log[-3000:]
    assert "Traceback" not in agent.process.log, agent.process.log[-3000:]
    eventually("it still answers", lambda: agent.dig("web.service.consul", tcp=True) == ["10.0.0.1"])
    return seen


def _is_question(packet: bytes) -> bool:
    return len(packet) >= 12 and not packet[2] & 0x80


def _over_udp(where: tuple[str, int], source: str, packets: list[bytes]) -> Iterator[bytes]:
    due = {packet[:2]: packet for packet in packets if _is_question(packet)}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.bind((source, 0))
        udp.connect(where)
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
        udp.settimeout(SILENT_S)
        for packet in packets:
            udp.send(packet)
        while due:
            reply = udp.recv(65535)
            due.pop(reply[:2], None)
            yield reply


def _over_tcp(where: tuple[str, int], packets: list[bytes]) -> Iterator[bytes]:
    """Send the packets over TCP. One that is too short for a query closes its connection, so it gets its own."""
    due = {packet[:2] for packet in packets if _is_question(packet)}
    with socket.create_connection(where, SILENT_S) as tcp, tcp.makefile("rb") as stream:
        tcp.sendall(b"".join(map(framed, filter(_is_question, packets))))
        while due:
            reply = stream.read(int.from_bytes(stream.read(2), "big"))
            assert reply, f"closed with {len(due)} questions open"
            due.remove(reply[:2])
            yield reply
    with socket.create_connection(where, SILENT_S) as tcp, contextlib.suppress(ConnectionError):
        tcp.sendall(b"".join(framed(packet) for packet in packets if not _is_question(packet)) + packets[0])


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests.fuzz.dns", description=__doc__.splitlines()[0])
    parser.add_argument("-n", type=int, default=100_000, help="packets")
    parser.add_argument("--seed", type=int, default=time.time_ns() % 2**32)
    args = parser.parse_args()
    print(f"seed {args.seed}", flush=True)
    with processes() as started:
        agent = target(started)
        memory = psutil.Process(agent.process.pid).memory_info
        before = memory().rss
        seen = fuzz(agent, args.seed, args.n)
        print(f"{seen.packets} packets, {seen.replies} replies, {seen.answers} with records: no crash, no hang")
        print(f"amplification outside dns_config.trusted_networks: at most {seen.amplification:.1f} (bar 10)")
        print(f"inside (by default all private addresses), not limited, not judged: {seen.trusted_amplification:.1f}")
        print(f"the agent had {before >> 20} MB, and has {memory().rss >> 20}")
    return 0


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        raise SystemExit(main())
