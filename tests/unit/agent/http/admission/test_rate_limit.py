import asyncio
from collections import Counter
from contextlib import ExitStack, suppress

import pytest

from rostra.agent.api.routes import all_routes
from rostra.agent.config import Config
from rostra.agent.http.admission.rate_limit import (
    BURST_S,
    CALLERS_MAX,
    LISTS,
    BlockingQueryLimit,
    RequestRateLimit,
    RpcRateLimit,
    TooManyRequests,
    kind_of,
)
from rostra.agent.http.routing import Request, Router
from tests.support.api.server import make_api
from tests.support.waiting import eventually

ROUTER = Router(all_routes())
LIST = "GET /v1/kv/?recurse"
READ = "GET /v1/kv/a"
WRITE = "PUT /v1/kv/a"
RENEWAL = "PUT /v1/session/renew/s"


def taken(rates: RequestRateLimit, method: str = "GET", address: str = "a", token: str = "") -> int:
    """How many are taken until one is refused."""
    for count in range(10_000):
        try:
            rates.check(method, address, token)
        except TooManyRequests:
            return count
    return 10_000


def test_each_address_has_its_rate_after_a_burst() -> None:
    now = [100.0]
    rates = RequestRateLimit(10, 0, clock=lambda: now[0])
    assert taken(rates) == 10 * BURST_S
    assert taken(rates, address="b") == 10 * BURST_S
    assert taken(rates, "PUT") == 10_000
    now[0] += 1
    assert taken(rates) == 10
    with pytest.raises(
        TooManyRequests, match=r"address a \(limits.request_limits.read_rate = 10\): try again in 1 s"
    ) as error:
        rates.check("GET", "a", "")
    assert error.value.headers == {"Retry-After": "1"}


def test_token_limit_is_shared_across_addresses() -> None:
    rates = RequestRateLimit(0, 10, clock=lambda: 100.0)
    count = sum(taken(rates, "PUT", str(i), "secret") for i in range(50))
    assert count == 10 * BURST_S
    with pytest.raises(TooManyRequests) as error:
        rates.check("PUT", "x", "secret")
    assert "secret" not in error.value.message


def test_tracked_callers_are_limited() -> None:
    rates = RequestRateLimit(1, 1, clock=lambda: 100.0)
    for i in range(CALLERS_MAX + 100):
        rates.check("GET", str(i), "")
    assert len(rates._buckets) == CALLERS_MAX


async def test_rate_limit_applies_on_the_fast_path() -> None:
    api = await make_api(config=Config(request_limits="enforcing", read_rate=1, write_rate=1))
    assert (await api.call("PUT", "/v1/kv/a", b"1")).status == 200
    answered = 0
    while (reply := await api.call("GET", "/v1/kv/a")).status == 200:
        answered += 1  # the rate gives one more in each second that the host needs for these
    assert answered >= BURST_S
    assert reply.status == 429
    assert reply.headers["Retry-After"] == "1"
    await api.server.close(1.0)


def routed(line: str) -> tuple[Request, str]:
    method, target = line.split()
    match = ROUTER.find(target.partition("?")[0])
    assert match is not None
    return Request(method, target, {}, params=match.params), match.routes[method].path


def passed(rate: RpcRateLimit, line: str) -> int:
    """How many pass until one is refused."""
    for count in range(1000):
        try:
            rate.check(*routed(line))
        except TooManyRequests:
            return count
    return 1000


def test_lists_are_refused_first_then_reads_then_writes_and_renewals_last() -> None:
    now = [100.0]
    rate = RpcRateLimit(10, 100, clock=lambda: now[0])
    assert [passed(rate, line) for line in (LIST, READ, WRITE, RENEWAL)] == [50, 25, 15, 10]
    assert passed(rate, "PUT /v1/agent/check/pass/c") == 1000
    with pytest.raises(TooManyRequests, match=r"^RPC rate limit exceeded for lists \(limits.rpc_rate = 10\)") as error:
        rate.check(*routed(LIST))
    assert error.value.headers == {"Retry-After": "6"}
    now[0] += 6
    assert passed(rate, LIST) == 10
    now[0] += 3600
    assert passed(rate, RENEWAL) == 100


@pytest.mark.parametrize("flood", [LIST, READ, WRITE])
def test_flood_does_not_starve_higher_priorities(flood: str) -> None:
    order = [LIST, READ, WRITE, RENEWAL]
    now = [0.0]
    got = Counter[str]()
    before = order[order.index(flood) + 1 :]
    rate = RpcRateLimit(10, 100, clock=lambda: now[0])
    for second in range(60):
        now[0] = second
        for line in [flood] * 100 + before * 3:
            with suppress(TooManyRequests):
                rate.check(*routed(line))
                got[line] += 1
    assert [got[line] for line in before] == [180] * len(before)
    assert 590 <= got.total() <= 690


def test_the_smallest_burst_and_rate_still_let_every_kind_pass() -> None:
    assert passed(RpcRateLimit(-1, 0), LIST) == 1000
    rate = RpcRateLimit(1e-320, 1, clock=lambda: 0.0)
    assert passed(rate, LIST) == 1
    with pytest.raises(TooManyRequests, match="try again in 3600 s"):
        rate.check(*routed(RENEWAL))


def test_full_scans_are_classified_as_lists() -> None:
    assert {route.path for route in all_routes() if route.method == "GET"} >= LISTS
    for path in ("kv/a?keys", "catalog/nodes", "health/state/any", "config/mesh", "config/mesh/"):
        assert kind_of(*routed(f"GET /v1/{path}")) == "lists"
    for path in ("kv/a?raw", "health/service/web", "config/mesh/mesh", "status/leader"):
        assert kind_of(*routed(f"GET /v1/{path}")) == "reads"
    assert kind_of(*routed("POST /v1/query")) == "writes"


def test_token_regains_its_blocking_query_slot_however_the_query_ends() -> None:
    parked = BlockingQueryLimit(lambda connections: False, 2)
    with ExitStack() as held:
        held.enter_context(parked.place("secret", 1))
        with suppress(KeyError), parked.place("secret", 2):
            raise KeyError
        held.enter_context(parked.place("secret", 3))
        with pytest.raises(TooManyRequests, match=r"by this token \(limits.watches_per_token = 2\)") as error:
            held.enter_context(parked.place("secret", 4))
        assert "secret" not in error.value.message
        held.enter_context(parked.place("", 5))
        parked.most = -1
        held.enter_context(parked.place("secret", 6))
    assert not parked._of


async def test_token_at_its_limit_reuses_the_slot_of_a_disconnected_query(serve) -> None:
    api = await serve(config=Config(watches_per_token=1))
    _, writer = await asyncio.open_connection(api.host, api.port)
    writer.write(b"GET /v1/kv/a?index=999 HTTP/1.1\r\nHost: a\r\n\r\n")
    await eventually(lambda: api.server._blocking_queries._of)
    assert (await api.get("/v1/kv/a?index=999&wait=1ms")).status == 429
    assert (await api.get("/v1/kv/a?index=0&wait=1ms")).status == 404
    writer.close()
    await eventually(lambda: api.server.connections._half_closed)
    assert (await api.get("/v1/kv/a?index=999&wait=1ms")).status == 404
    await eventually(lambda: not api.server._blocking_queries._of)
