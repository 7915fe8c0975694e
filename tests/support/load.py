"""Clients that write keys and query DNS at a steady rate during a cluster change, and record the responses.

A client continues after a timeout or a refusal, since an agent may be down for a while. The requirements are that no
acknowledged write is lost and no response is wrong. Too little load would meet both, so a test calls
`wait_for_progress` in each of its steps. A test that is marked `alone` may also require the rate, with `shortfalls`.
"""

import http.client
import math
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from dnslib import RCODE, DNSError, DNSRecord

from tests.support.processes import Api, eventually

ANSWER_S = 2.0
#: A client waits for each answer: where more is wanted, there are more of them.
WRITES_PER_S_OF_ONE = 10
#: What each agent must complete in each step of a test.
WRITES_PER_STEP = 4
QUERIES_PER_STEP = 8
#: The share of each rate that must be sent. The remainder allows for clients that wait for a restart or an election.
RATE_SHARE_MIN = 0.7


class Load:
    """`apis`: of the agents that are written to in turn; `resolvers`: host and port of those that are asked.

    The truth is that `name` has the one address `address`, before the load begins and until it ends.
    """

    def __init__(
        self,
        apis: Sequence[Api],
        resolvers: Sequence[tuple[str, int]],
        *,
        writes_per_s: float,
        questions_per_s: float,
        name: str,
        address: str,
    ) -> None:
        self._apis = apis
        self._resolvers = resolvers
        self._rates = {"writes": writes_per_s, "queries": questions_per_s}
        self._name = name
        self._address = address
        self.acknowledged: dict[str, str] = {}
        self.refused = self.unanswered = 0
        self._writes = Counter[str]()  # the successful ones, by the agent's host
        self._queries = Counter[str]()
        self._sent = Counter[str]()  # by kind, whatever their results
        self._took_s = 0.0
        self.wrong: list[str] = []
        self._counting = threading.Lock()
        self._sockets: list[socket.socket] = []
        self._stop = threading.Event()
        writers = len(apis) * math.ceil(writes_per_s / len(apis) / WRITES_PER_S_OF_ONE)
        write_s = writers / writes_per_s
        ask_s = len(resolvers) / questions_per_s
        self._threads = [
            *(threading.Thread(target=self._every, args=("writes", write_s, self._writer(i))) for i in range(writers)),
            *(threading.Thread(target=self._every, args=("queries", ask_s, self._asker(*at))) for at in resolvers),
        ]

    @contextmanager
    def running(self) -> Iterator[None]:
        began_s = time.monotonic()
        for thread in self._threads:
            thread.start()
        try:
            yield
        finally:
            self._stop.set()
            self._took_s = time.monotonic() - began_s
            for thread in self._threads:
                thread.join(30)
            for asking in self._sockets:
                asking.close()

    def wait_for_progress(self, within_s: float = 30.0) -> None:
        """Wait until every agent has acknowledged more writes and answered more queries."""
        with self._counting:
            writes = {api.host: self._writes[api.host] + WRITES_PER_STEP for api in self._apis}
            queries = {host: self._queries[host] + QUERIES_PER_STEP for host, _ in self._resolvers}

        def has_progressed() -> bool:
            for host, count in writes.items():
                assert self._writes[host] >= count, f"{host} has acknowledged too few writes"
            for host, count in queries.items():
                assert self._queries[host] >= count, f"{host} has answered too few queries"
            return True

        eventually("the load reaches every agent", has_progressed, within_s)

    def shortfalls(self) -> list[str]:
        """Describe each rate that the load did not reach. Call this after the load has ended."""
        return [
            f"only {self._sent[kind] / self._took_s:.0f} of {per_s:g} {kind} a second were sent"
            for kind, per_s in self._rates.items()
            if self._sent[kind] < RATE_SHARE_MIN * per_s * self._took_s
        ]

    def _every(self, kind: str, period_s: float, do: Callable[[int], None]) -> None:
        """At a steady rate; what was missed while an answer took long is made up for, within a second."""
        due = time.monotonic()
        n = 0
        while not self._stop.is_set():
            do(n)
            n += 1
            with self._counting:
                self._sent[kind] += 1
            due = max(due + period_s, time.monotonic() - 1.0)
            self._stop.wait(max(0.0, due - time.monotonic()))

    def _writer(self, i: int) -> Callable[[int], None]:
        """Writes through one agent, or another while that is down, which now and then has to show what was written."""
        agents = [self._apis[(i + n) % len(self._apis)] for n in range(2)]
        other = agents[1]

        def write(n: int) -> None:
            key = f"load/{i}/{n}"
            value = f"{i}-{n}"
            for api in agents:
                try:
                    api.write_key(key, value)
                    with self._counting:
                        self.acknowledged[key] = value
                        self._writes[api.host] += 1
                    break
                except OSError, http.client.HTTPException, AssertionError:
                    with self._counting:
                        self.refused += 1
            else:
                return
            if n % 8 == 0:
                try:
                    shown = other.get(f"/v1/kv/{key}?raw")
                except OSError, http.client.HTTPException:
                    return
                if (shown.status, shown.body) != (200, value.encode()) and shown.status not in (429, 500):
                    self.wrong.append(f"{key} at {other.address}: {shown.status} {shown.body[:80]!r}")

        return write

    def _asker(self, host: str, port: int) -> Callable[[int], None]:
        asking = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        asking.settimeout(ANSWER_S)
        asking.connect((host, port))
        self._sockets.append(asking)

        def ask(n: int) -> None:
            question = DNSRecord.question(self._name)
            try:
                asking.send(question.pack())
                while (reply := DNSRecord.parse(asking.recv(4096))).header.id != question.header.id:
                    pass  # the answer to a question that was given up
            except (OSError, DNSError) as e:
                if isinstance(e, DNSError):
                    self.wrong.append(f"DNS at {host}: {e}")
                with self._counting:
                    self.unanswered += 1
                return
            found = [str(record.rdata) for record in reply.rr]
            if reply.header.rcode in (RCODE.SERVFAIL, RCODE.REFUSED):
                with self._counting:
                    self.unanswered += 1
            elif found != [self._address]:
                self.wrong.append(f"DNS at {host}: {RCODE[reply.header.rcode]} {found}")
            else:
                with self._counting:
                    self._queries[host] += 1

        return ask

    def __str__(self) -> str:
        return (
            f"{self._writes.total() / self._took_s:.0f} writes/s acknowledged, {self.refused} refused;"
            f" {self._queries.total() / self._took_s:.0f} queries/s answered, {self.unanswered} not,"
            f" {len(self.wrong)} wrong"
        )

    def lost(self, api: Api) -> list[str]:
        """Return the acknowledged writes that are missing."""
        found = api.keys("load/")
        return [key for key, value in self.acknowledged.items() if found.get(key) != value]
