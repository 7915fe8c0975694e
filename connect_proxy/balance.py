"""Load balancing: pick the endpoint of an upstream for the next connection. Time and randomness are passed in.

Every policy respects weights:

    least_request   the less loaded of two random endpoints, so that not all proxies pick the same one
    random          a random endpoint
    round_robin     each endpoint in turn
    source_hash     the same endpoint for a source at every proxy; removing one moves only its own sources

source_hash is rendezvous hashing, which has the guarantees of a ring or Maglev without a table. A failed endpoint is
skipped with exponential backoff. If all are backing off, the one whose backoff ends first is tried anyway.
"""

import heapq
import math
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from hashlib import blake2b
from itertools import accumulate
from typing import Final

from rostra.connect_proxy.snapshot import Balancing, Ejection, Endpoint
from rostra.runtime.caches.limited_map import LimitedMap

REST_FIRST_S: Final = 0.5
REST_MAX_S: Final = 30.0
EJECTED_MAX_S: Final = 300.0
_DRAWS_A_CHOICE: Final = 3
_SOURCES_MAX: Final = 64


@dataclass(slots=True, eq=False)
class Target:
    """One endpoint with its load and failure state."""

    endpoint: Endpoint
    active: int = 0  # connections that are open or being made
    failures: int = 0  # consecutive
    rests_until: float = 0.0
    ejections: int = 0  # since its last success
    turn: float = 0.0  # round robin deadline: the lowest is next


class Balancer:
    """The load balancer of one upstream. `random` returns a number in [0, 1)."""

    __slots__ = ("_balancing", "_ejection", "_random", "_ranked", "_reach", "_turns", "targets")

    def __init__(self, endpoints: Iterable[Endpoint], random: Callable[[], float]) -> None:
        self._random = random
        self.targets: list[Target] = []
        self._reach: list[int] = []
        self.update(endpoints)

    def update(
        self, endpoints: Iterable[Endpoint], balancing: Balancing | None = None, ejection: Ejection | None = None
    ) -> None:
        """Replace the endpoints. An endpoint that remains keeps its load and failure state."""
        self._balancing = balancing or Balancing()
        self._ejection = ejection
        self._ranked: LimitedMap[str, list[Target]] = LimitedMap(_SOURCES_MAX)
        self._turns: list[tuple[float, int]] = []
        turn = min((t.turn for t in self.targets if t.endpoint.weight), default=0.0)
        known = {(t.endpoint.address, t.endpoint.port): t for t in self.targets}
        targets: dict[tuple[str, int], Target] = {}
        for endpoint in endpoints:
            key = (endpoint.address, endpoint.port)
            target = known.get(key) or Target(endpoint)
            target.endpoint = endpoint
            target.turn = max(target.turn, turn)
            targets[key] = target
        self.targets = list(targets.values())
        heavy = any(t.endpoint.weight for t in self.targets)
        self._reach = list(accumulate(t.endpoint.weight if heavy else 1 for t in self.targets))

    def pick(self, now_s: float, tried: Collection[Target] = (), source: str = "") -> Target | None:
        """Return the endpoint to try next, or None if all were tried.

        The endpoint's count of active connections is incremented. Call `released` to decrement it.
        """
        policy = self._balancing.policy
        if policy in ("round_robin", "source_hash"):

            def is_fit(target: Target) -> bool:
                return target.rests_until <= now_s and target not in tried

            order = self._in_turn(is_fit) if policy == "round_robin" else self._for_source(source)
            target = next(filter(is_fit, order), None)
        else:
            target = self._draw(1 if policy == "random" else self._balancing.choices, now_s, tried)
        target = target or self._least_tired(tried)
        if target is not None:
            target.active += 1
        return target

    def has_available(self, now_s: float, tried: Collection[Target]) -> bool:
        """Return whether an endpoint is left that was not tried and is not in backoff."""
        return any(target.rests_until <= now_s and target not in tried for target in self.targets)

    def failed(self, target: Target, now_s: float) -> None:
        target.failures += 1
        if self._ejection is not None:
            self._eject(target, self._ejection, now_s)
            return
        rest_s = min(REST_MAX_S, REST_FIRST_S * 2 ** min(target.failures - 1, 16))
        target.rests_until = now_s + rest_s * (0.75 + 0.5 * self._random())

    def succeeded(self, target: Target) -> None:
        target.failures = target.ejections = 0
        target.rests_until = 0.0

    def released(self, target: Target) -> None:
        target.active -= 1

    def _eject(self, target: Target, rule: Ejection, now_s: float) -> None:
        """Eject a failing endpoint if the outlier detection settings in `rule` call for it.

        One endpoint may be ejected even if that exceeds the maximum ejection percentage. The last available endpoint is
        never ejected.
        """
        if target.failures < rule.failures or target.rests_until > now_s or self._random() * 100 >= rule.chance_percent:
            return
        count = len(self.targets)
        out = sum(other.rests_until > now_s for other in self.targets)
        if out < min(count - 1, max(1, count * rule.share_percent_max // 100)):
            first_s = rule.first_ms / 1000
            target.failures = 0
            target.ejections = target.ejections + 1
            target.rests_until = now_s + min(first_s * target.ejections, max(first_s, EJECTED_MAX_S))

    def _weighty(self) -> list[Target]:
        return [t for t in self.targets if t.endpoint.weight] or self.targets

    def _in_turn(self, is_fit: Callable[[Target], bool]) -> Iterator[Target]:
        """Yield endpoints in weighted round robin order, with earliest-deadline-first scheduling.

        Each pick advances the endpoint's deadline by 1/weight. If `is_fit` rejects the endpoint, its deadline advances
        by 1, which is a whole round. An endpoint with a high weight therefore does not block the others while it is in
        backoff.
        """
        if not self._turns:
            weighty = set(self._weighty())
            self._turns = sorted((t.turn, at) for at, t in enumerate(self.targets) if t in weighty)
        for _ in range(2 * len(self._turns)):
            at = self._turns[0][1]
            target = self.targets[at]
            target.turn += 1 / (target.endpoint.weight or 1) if is_fit(target) else 1
            heapq.heapreplace(self._turns, (target.turn, at))
            yield target

    def _for_source(self, source: str) -> list[Target]:
        if source not in self._ranked:
            self._ranked[source] = sorted(self._weighty(), key=lambda t: _distance(source, t.endpoint))
        return self._ranked[source]

    def _draw(self, choices: int, now_s: float, tried: Collection[Target]) -> Target | None:
        best: Target | None = None
        found = 0
        for _ in range(_DRAWS_A_CHOICE * max(2, choices) if self._reach and self._reach[-1] else 0):
            target = self.targets[bisect_right(self._reach, self._random() * self._reach[-1])]
            if target in tried or target.rests_until > now_s:
                continue
            if best is None or _load(target) < _load(best):
                best = target
            found += 1
            if found == choices:
                break
        return best

    def _least_tired(self, tried: Collection[Target]) -> Target | None:
        """Return the best untried endpoint, as a fallback when the policy found none.

        Prefer the earliest end of backoff, then a nonzero weight, then the lowest load.
        """
        candidates = [t for t in self.targets if t not in tried]
        return min(candidates, key=lambda t: (t.rests_until, t.endpoint.weight == 0, _load(t)), default=None)


def _load(target: Target) -> float:
    return (target.active + 1) / max(1, target.endpoint.weight)


def _distance(source: str, endpoint: Endpoint) -> float:
    """Return the rendezvous hash distance between a source and an endpoint. The nearest endpoint is picked.

    Distances are exponentially distributed, so each endpoint gets a share of the sources in proportion to its weight.
    """
    digest = blake2b(f"{source} {endpoint.address} {endpoint.port}".encode(), digest_size=6).digest()
    return -math.log((int.from_bytes(digest) + 1) / 2**48) / (endpoint.weight or 1)
