"""The rate limits of `limits {}`: requests per caller, RPCs to the servers, and blocking queries per token.

`agent/http/server/app.py` checks the limits before a handler runs, so they apply only to HTTP clients and not to the
agent's own RPCs. The fast path bypasses these checks, so it is disabled while a rate limit is set. Requests that ACLs
refuse are throttled separately, by `AuthThrottle`.
"""

import math
import time
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager

from rostra.agent.http.admission.access import READS
from rostra.agent.http.errors import HttpError
from rostra.agent.http.routing import Request
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.concurrency.token_bucket import TokenBucket

#: The burst size, in seconds' worth of requests.
BURST_S = 2.0
CALLERS_MAX = 16_384
RETRY_AFTER_MAX_S = 3600

#: The share of `limits.rpc_max_burst` that each kind leaves for more important kinds. Renewals matter most, because an
#: expired session releases its locks.
RESERVED_SHARE = {"lists": 0.5, "reads": 0.25, "writes": 0.1, "renewals": 0.0}
#: Routes whose GET lists all objects of a kind. The instances of one service count as a read.
LISTS = frozenset(
    f"/v1/{path}"
    for path in """
    acl/auth-methods acl/binding-rules acl/policies acl/roles acl/tokens acl/who-can catalog/nodes catalog/services
    connect/connections connect/flows connect/intentions coordinate/nodes event/list health/state/{state}
    internal/page/members internal/page/problems internal/page/services internal/ui/nodes internal/ui/services
    internal/ui/catalog-overview internal/ui/gateway-intentions/{gateway} internal/ui/service-topology/{service}
    operator/audit operator/usage query session/list snapshot
    """.split()  # noqa: SIM905
)

#: Refusals sent without delay.
FREE = 10
#: Refusals per second after that, for unknown tokens.
UNKNOWN_TOKEN_PER_SECOND = 10.0
#: Refusals per second for known tokens.
DENIED_PER_SECOND = 100.0
WAIT_MAX_S = 2.0
ADDRESSES_MAX = 4096


class TooManyRequests(HttpError):
    """A 429 error with a `Retry-After` header."""

    def __init__(self, wait_s: float, what: str, setting: str) -> None:
        after = math.ceil(min(wait_s, RETRY_AFTER_MAX_S))
        super().__init__(429, f"{what} ({setting}): try again in {after} s")
        self.headers = {"Retry-After": str(after)}


class RequestRateLimit:
    """Limits reads and writes per second, for each address and each token. A rate of 0 or less is no limit."""

    def __init__(self, reads: float, writes: float, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._rates = (max(0, reads), max(0, writes))
        self.is_open = self._rates == (0, 0)  # no limit is set
        self._clock = clock
        # by caller, and by whether it writes
        self._buckets: LimitedMap[tuple[str, bool], TokenBucket] = LimitedMap(CALLERS_MAX)

    def check(self, method: str, address: str, token: str) -> None:
        """Count a request. Raises TooManyRequests if its address or token is over the limit."""
        is_write = method not in READS
        rate = self._rates[is_write]
        if not rate:
            return
        setting = f"limits.request_limits.{'write' if is_write else 'read'}_rate = {rate:g}"
        now = self._clock()
        for caller, whose in ((address, f"address {address}"), (token and f"token {token}", "this token")):
            if not caller:
                continue
            burst = max(1, BURST_S * rate)  # a rate below 1 still allows one request
            bucket = self._buckets.get((caller, is_write)) or TokenBucket(rate=rate, burst=burst)
            self._buckets[caller, is_write] = bucket
            if not bucket.take(now):
                raise TooManyRequests(bucket.wait_s(now), f"too many requests by {whose}", setting)


class RpcRateLimit:
    """A token bucket for all requests that go to the servers: `burst` at once, then `rate` per second.

    A rate of 0 or less is no limit. Under overload, requests that list all objects of a kind are refused first, then
    other reads, then writes, and session renewals last.
    """

    def __init__(self, rate: float, burst: int, *, clock: Callable[[], float] = time.monotonic) -> None:
        self.is_open = rate <= 0
        self._rate = rate
        self._burst = burst
        self._clock = clock
        self._bucket = TokenBucket(rate=rate, burst=burst)

    def check(self, request: Request, path: str) -> None:
        """Count a request to the route `path`. Raises TooManyRequests if it is over the limit."""
        if self.is_open or path.startswith("/v1/agent/"):
            return
        now = self._clock()
        kind = kind_of(request, path)
        reserve = int(self._burst * RESERVED_SHARE[kind])
        if not self._bucket.take(now, reserve=reserve):
            setting = f"limits.rpc_rate = {self._rate:g}"
            wait_s = self._bucket.wait_s(now, reserve=reserve)
            raise TooManyRequests(wait_s, f"RPC rate limit exceeded for {kind}", setting)


def kind_of(request: Request, path: str) -> str:
    """Return the request's priority class for the RPC rate limit: "lists", "reads", "writes" or "renewals"."""
    if request.method not in READS:
        return "renewals" if path == "/v1/session/renew/{session}" else "writes"
    if path.endswith("/kv/{key}"):
        is_list = request.query.has("recurse") or request.query.has("keys")
    elif path == "/v1/config/{entry}":
        is_list = "/" not in request.params["entry"].strip("/")
    else:
        is_list = path in LISTS
    return "lists" if is_list else "reads"


class BlockingQueryLimit:
    """Limits concurrent blocking queries to `most` per token; 0 or less is no limit.

    At the limit, `evict_half_closed(connections)` is called to free a slot. It aborts one of the token's connections
    whose client has probably gone, and returns whether it found such a connection.
    """

    def __init__(self, evict_half_closed: Callable[[Container[object]], bool], most: int = 0) -> None:
        self._evict_half_closed = evict_half_closed
        self.most = most
        self._of: dict[str, set[object]] = {}

    @contextmanager
    def place(self, token: str, connection: object) -> Iterator[None]:
        """Hold one of the token's blocking-query slots during the `with` block. Raises TooManyRequests if none
        is free.
        """
        held = self._of.setdefault(token, set())
        if 0 < self.most <= len(held) and not self._evict_half_closed(held):
            whose = "by this token" if token else "without a token"
            raise TooManyRequests(1, f"too many blocking queries {whose}", f"limits.watches_per_token = {self.most}")
        held.add(connection)
        try:
            yield
        finally:
            held.remove(connection)
            if not held:
                del self._of[token]


class AuthThrottle:
    """Throttles requests that ACLs refuse: the more refusals an address gets, the longer each response is delayed.

    This slows token guessing and limits the load from a flood of unauthorized requests. Authorized requests are never
    delayed, so a program with an expired token does not slow down other API clients on the same host.
    """

    def __init__(
        self, clock: Callable[[], float] = time.monotonic, *, per_second: float = UNKNOWN_TOKEN_PER_SECOND
    ) -> None:
        self._clock = clock
        self._per_second = per_second
        self._burst = FREE * per_second / UNKNOWN_TOKEN_PER_SECOND
        self._buckets: LimitedMap[str, TokenBucket] = LimitedMap(ADDRESSES_MAX)  # by address

    def wait_s(self, address: str) -> float:
        """Record a refusal for `address`, and return how many seconds to delay it."""
        bucket = self._buckets.get(address) or TokenBucket(rate=self._per_second, burst=self._burst)
        self._buckets[address] = bucket
        return bucket.borrow(self._clock(), debt_max_s=WAIT_MAX_S)
