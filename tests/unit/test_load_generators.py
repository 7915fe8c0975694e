"""A test cannot pass because its background load was small or absent."""

import itertools
import socketserver
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest
from dnslib import RR, A, DNSRecord

from tests.support.load import QUERIES_PER_STEP, WRITES_PER_STEP, Load
from tests.support.processes import Answer, Api, NotYet, eventually, new_host
from tests.support.repeating import repeating

ADDRESS = "192.0.2.1"


class StoringApi(Api):
    """An agent's key-value API, which refuses writes unless it `is_up`."""

    def __init__(self, keys: dict[str, str]) -> None:
        super().__init__(new_host(), 0)
        self.is_up = True
        self.written = 0
        self._keys = keys

    def write_key(self, key: str, value: str) -> bool:
        assert self.is_up
        self._keys[key] = value
        self.written += 1
        return True

    def get(self, path: str, *, timeout_s: float = 10.0) -> Answer:
        return Answer(200, None, self._keys[path.removeprefix("/v1/kv/").removesuffix("?raw")].encode())


class Resolver(socketserver.UDPServer):
    """An agent's DNS server, which responds with SERVFAIL unless it `is_up`."""

    def __init__(self) -> None:
        super().__init__((new_host(), 0), socketserver.BaseRequestHandler)
        self.is_up = True
        self.answered = 0
        threading.Thread(target=self.serve_forever, args=(0.01,)).start()

    def finish_request(self, request, client_address) -> None:
        packet, sender = request
        reply = DNSRecord.parse(packet).reply()
        if self.is_up:
            reply.add_answer(RR(reply.q.qname, rdata=A(ADDRESS)))
            self.answered += 1
        else:
            reply.header.rcode = 2
        sender.sendto(reply.pack(), client_address)

    def close(self) -> None:
        self.shutdown()
        self.server_close()


@contextmanager
def two_agents(writes_per_s: float, queries_per_s: float) -> Iterator[tuple[Load, StoringApi, Resolver]]:
    """Yield a load that has not started, and the second agent's API and DNS server."""
    keys: dict[str, str] = {}
    apis = [StoringApi(keys), StoringApi(keys)]
    with closing(Resolver()) as first, closing(Resolver()) as second:
        resolvers = [first.server_address, second.server_address]
        load = Load(
            apis, resolvers, writes_per_s=writes_per_s, questions_per_s=queries_per_s, name="a", address=ADDRESS
        )
        yield load, apis[1], second


def test_step_lasts_until_every_agent_has_served_enough() -> None:
    with two_agents(200, 200) as (load, api, resolver), load.running():
        load.wait_for_progress()
        assert api.written >= WRITES_PER_STEP
        assert resolver.answered >= QUERIES_PER_STEP


@pytest.mark.parametrize("kind", ["writes", "queries"])
def test_step_fails_if_one_agent_serves_nothing(kind: str) -> None:
    with two_agents(200, 200) as (load, api, resolver):
        api.is_up = kind != "writes"
        resolver.is_up = kind != "queries"
        with load.running(), pytest.raises(NotYet, match="too few"):
            load.wait_for_progress(within_s=0.05)


def test_rate_that_was_not_reached_is_a_shortfall() -> None:
    with two_agents(200, 9_000_000) as (load, _, _), load.running():
        load.wait_for_progress()
    assert load.shortfalls()[-1].endswith("of 9e+06 queries a second were sent")


def test_rate_that_was_reached_is_no_shortfall() -> None:
    with two_agents(0.001, 0.001) as (load, api, resolver), load.running():
        eventually("the first requests", lambda: api.written and resolver.answered)
    assert load.shortfalls() == []


def test_step_runs_before_and_after_even_an_empty_block() -> None:
    states = []
    state = "before"
    with repeating(lambda: states.append(state), pause_s=3600):
        state = "after"
    assert states == ["before", "after"]


def test_wait_counts_the_further_rounds_of_each_step() -> None:
    first: list[None] = []
    second: list[None] = []
    with repeating(lambda: first.append(None), lambda: second.append(None), pause_s=0.001) as wait_for:
        before = len(first), len(second)
        wait_for(20)
        assert len(first) >= before[0] + 19  # a step counts only once it has returned
        assert len(second) >= before[1] + 19


def test_exception_in_a_step_fails_the_test() -> None:
    countdown = itertools.count(3, -1)
    with pytest.raises(ZeroDivisionError), repeating(lambda: 1 / next(countdown), pause_s=0) as wait_for:
        wait_for(10)
