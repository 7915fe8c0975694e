"""An enrolled agent floods the RPC port with cheap frames. It is throttled, or disconnected with one log line.

Meanwhile the server keeps its leadership and serves everybody else.
"""

import base64
import contextlib
import itertools
import os
import select
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import msgpack
import pytest

from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.secret import parse_secrets
from rostra.wire.rpc import check_hello, hello
from rostra.wire.transport.frames import RPC_FRAME_BYTES_MAX, frame, pack
from tests.support import processes as support
from tests.support.floods import worked_s
from tests.support.processes import Agent, Ports, eventually, new_host
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.slow

FLOOD_S = 1.5
FLOOD_BYTES_MIN = 128 << 10
#: How many times the honest client writes and reads during a flood.
HONEST_ROUNDS = 4
#: Limit on the server's work while a concurrent write and read wait.
PATIENCE_S = 2.0
BLOB_BYTES = 1 << 20


@dataclass
class Victim:
    agent: Agent
    friend: NodeIdentity

    def connect(self, node: NodeIdentity | None = None) -> ssl.SSLSocket:
        """A session as an agent has it."""
        node = node or self.friend
        plain = socket.create_connection((self.agent.host, self.agent.ports.server), timeout=20)
        connection = node.client_context().wrap_socket(plain, server_hostname="x")
        connection.sendall(
            frame(hello("rpc", name=node.node_name, node_id=node.node_id, address=self.agent.host, version="0"))
        )
        length = int.from_bytes(connection.recv(4), "big")
        assert check_hello(connection.recv(length))["protocol"] == "ok"
        return connection

    def lines(self, *words: str) -> list[str]:
        return [line for line in self.agent.process.log.splitlines() if all(w in line for w in words)]


@pytest.fixture(scope="module")
def victim() -> Iterator[Victim]:
    with support.processes() as processes:
        secret = base64.b64encode(os.urandom(32)).decode()
        host = new_host()
        agent = processes.agent(
            "s1",
            "-server",
            "-bootstrap-expect=1",
            f"-encrypt={secret}",
            host=host,
            ports=Ports.free(host),
            data_dir=processes.directory / "s1",
        )
        eventually("s1 is registered", agent.is_registered, 30)
        victim = Victim(agent, NodeIdentity.open(processes.directory / "friend", "friend", parse_secrets(secret)))
        yield victim
        assert not victim.lines("Traceback")
        assert not victim.lines("[ERROR]")
        assert len(victim.lines("leadership:", "leads")) <= 1


def repeated(one: bytes) -> Callable[[], Iterator[bytes]]:
    blob = one * (BLOB_BYTES // len(one) or 1)
    return lambda: itertools.repeat(blob)


def numbered(make: Callable[[int], bytes]) -> Callable[[], Iterator[bytes]]:
    """Blobs of requests whose ids count up."""

    def blobs() -> Iterator[bytes]:
        ids = itertools.count(1)
        while True:
            yield b"".join(make(next(ids)) for _ in range(2000))

    return blobs


def watch_and_cancel(i: int) -> bytes:
    query = {"prefix": f"p{i}/"}
    return frame(pack((i, "watch", "kv.list", query, ""))) + frame(pack((i, "cancel")))


def save_and_cancel(i: int) -> bytes:
    return frame(pack((i, "stream", "snapshot.save", {"mode": "default"}, ""))) + frame(pack((i, "cancel")))


#: Names that are arrays of -1 and -2, whose hashes are equal: to read it took 0.1 s.
ONE_HASH = msgpack.Packer().pack_map_pairs(
    [(name, 0) for name in itertools.islice(itertools.product((-1, -2), repeat=11), 1100)]
)
#: Frames that no honest agent sends: the server closes the connection.
VIOLATIONS = {
    "credit for nothing": (repeated(frame(pack((7, "credit", 1)))), "malformed credit"),
    "credit below zero": (repeated(frame(pack((7, "credit", -1)))), "malformed credit"),
    "cancel of nothing": (repeated(frame(pack((7, "cancel")))), "malformed cancel"),
    "bytes that nobody has room for": (repeated(frame(pack((7, "bytes", bytes(1000))))), "malformed bytes"),
    "pings that wait for no answer": (repeated(frame(pack((7, "ping")))), "too many pings"),
    "barriers that wait for no answer": (repeated(frame(pack((7, "barrier", "default", 0)))), "too many pings"),
    "consistent barriers": (repeated(frame(pack((7, "barrier", "consistent", 0)))), "too many pings"),
    "batches of reads": (repeated(frame(pack((7, "fetch", "default", 0, [b"x"] * 64)))), "too many pings"),
    "a request of 400,000 short texts": (
        repeated(frame(pack((7, "act", "x", {"a": ["é"] * (RPC_FRAME_BYTES_MAX // 3 - 20)}, "")))),
        "malformed request",
    ),
    "a map whose names all have one hash": (repeated(frame(b"\x93\x07" + pack("act") + ONE_HASH)), "malformed request"),
}
#: Frames that an agent may send: they are throttled.
FLOODS = {
    "unknown verbs": repeated(frame(pack((7, "sing")))),
    "requests without arguments": repeated(frame(pack((7, "read")))),
    "watches opened and cancelled": numbered(watch_and_cancel),
    "snapshots begun and cancelled": numbered(save_and_cancel),
    "reads that are not waited for": numbered(lambda i: frame(pack((i, "read", "kv.get", {"key": "a"}, 0, "")))),
    "acts of no kind": repeated(frame(pack((7, "act", "sing", {}, "")))),
    "empty frames' worth of length": repeated(b"\x00\x00\x00\x03" + pack((7, "x"))),
}


def flood(connection: ssl.SSLSocket, blobs: Iterator[bytes], duration_s: float, honest: Honest) -> bool:
    """Send frames and read the responses. Return True if the server closed the connection.

    The flood outlasts `duration_s` until it has sent some frames, and the honest client has been served beside it.
    """
    connection.setblocking(False)  # in one thread: a connection of OpenSSL does not bear two
    left = memoryview(b"")
    poll = select.poll()
    poll.register(connection, select.POLLIN | select.POLLOUT)
    until = time.monotonic() + duration_s
    rounds = honest.done + HONEST_ROUNDS
    sent = 0

    def is_on() -> bool:
        return time.monotonic() < until or sent < FLOOD_BYTES_MIN or honest.done < rounds

    try:
        while is_on():
            events = sum(mask for _, mask in poll.poll(200))
            with contextlib.suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):
                while events & ~select.POLLOUT and is_on():
                    if not connection.recv(1 << 18):
                        return True
            with contextlib.suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):
                if events & select.POLLOUT:
                    left = left or memoryview(next(blobs))
                    count = connection.send(left[: 64 << 10])
                    left = left[count:]
                    sent += count
    except OSError:
        return True
    return False


class Honest:
    """Somebody else who writes and reads all the while."""

    def __init__(self, victim: Victim) -> None:
        self._api = victim.agent.api
        self._stop = threading.Event()
        self._server_pid = victim.agent.server_pid()
        self._thread = threading.Thread(target=self._run)
        self.slowest_s = 0.0
        self.done = 0
        self.failed: list[str] = []

    def __enter__(self) -> Honest:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stop.is_set():
            began_s = worked_s(self._server_pid)
            try:
                if not self._api.write_key("honest", str(self.done)):
                    raise OSError("not written")
                if self._api.keys("honest") != {"honest": str(self.done)}:
                    raise OSError("something else was read")
            except (OSError, AssertionError) as e:
                self.failed.append(repr(e))
            self.slowest_s = max(self.slowest_s, worked_s(self._server_pid) - began_s)
            self.done += 1


@pytest.mark.parametrize("what", VIOLATIONS)
def test_malformed_flood_is_disconnected_and_blocks_nobody(victim: Victim, what: str) -> None:
    blobs, reason = VIOLATIONS[what]
    before = victim.lines("dropped a connection")
    with Honest(victim) as honest, victim.connect() as connection:
        assert flood(connection, blobs(), 5.0 * PATIENCE, honest), "the connection was not ended"
        eventually("others go on", lambda: honest.done > 3)
    assert not honest.failed
    assert honest.slowest_s < PATIENCE_S
    # One line in ten seconds, and it says whose connection it was and why.
    told = victim.lines("dropped a connection")
    assert len(told) - len(before) <= 1
    if what == next(iter(VIOLATIONS)):
        told = eventually("it is said", lambda: victim.lines("dropped a connection"))
        assert "node=friend" in told[0]
        assert reason in told[0]


@pytest.mark.parametrize("what", FLOODS)
def test_request_flood_is_throttled_and_blocks_nobody(victim: Victim, what: str) -> None:
    with Honest(victim) as honest, victim.connect() as connection:
        flood(connection, FLOODS[what](), FLOOD_S, honest)
        eventually("others go on", lambda: honest.done > 3)
    assert not honest.failed
    assert honest.slowest_s < PATIENCE_S


def test_eight_floods_of_one_node_together_hold_nobody_up(victim: Victim) -> None:
    with Honest(victim) as honest, contextlib.ExitStack() as stack:
        connections = [stack.enter_context(victim.connect()) for _ in range(8)]
        with ThreadPoolExecutor(len(connections)) as pool:
            list(pool.map(lambda one: flood(one, FLOODS["unknown verbs"](), FLOOD_S, honest), connections))
    assert not honest.failed
    assert honest.slowest_s < PATIENCE_S
