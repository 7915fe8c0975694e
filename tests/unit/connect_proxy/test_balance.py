"""The choice of endpoints: tables and a seeded crowd."""

import random
from collections import Counter

import pytest

from rostra.connect_proxy.balance import REST_MAX_S, Balancer, Target
from rostra.connect_proxy.snapshot import Balancing, Ejection, Endpoint


def endpoints(*weights: int) -> list[Endpoint]:
    return [Endpoint(f"10.0.0.{n}", 8000, weight) for n, weight in enumerate(weights, 1)]


def balancer(*weights: int, seed: int = 7) -> Balancer:
    return Balancer(endpoints(*weights), random.Random(seed).random)


def shares(chosen: Balancer, count: int) -> Counter[str]:
    seen: Counter[str] = Counter()
    for _ in range(count):
        target = chosen.pick(0.0)
        assert target
        seen[target.endpoint.address] += 1
    return seen


def test_open_connections_spread_by_weight():
    seen = shares(balancer(1, 1, 2), 4000)
    assert abs(seen["10.0.0.1"] - 1000) < 60
    assert abs(seen["10.0.0.2"] - 1000) < 60
    assert abs(seen["10.0.0.3"] - 2000) < 60


def test_weightless_endpoints_are_used_only_when_nothing_else_is_left():
    chosen = balancer(0, 1)
    assert shares(chosen, 50) == {"10.0.0.2": 50}
    chosen.failed(chosen.targets[1], 0.0)
    assert shares(chosen, 3) == {"10.0.0.1": 3}
    assert sum(shares(balancer(0, 0), 10).values()) == 10


def test_pick_without_endpoints_returns_none():
    assert Balancer([], random.random).pick(0.0) is None


def test_each_endpoint_is_tried_once_and_then_none():
    chosen = balancer(1, 1, 1)
    tried = list[Target]()
    while target := chosen.pick(0.0, tried):
        tried.append(target)
    assert len(tried) == 3
    assert len({t.endpoint for t in tried}) == 3


def test_failed_endpoint_backs_off_exponentially_and_recovers():
    chosen = balancer(1, 1)
    bad, good = chosen.targets
    rests = []
    for _ in range(12):
        chosen.failed(bad, 100.0)
        rests.append(bad.rests_until - 100.0)
    assert 0.3 < rests[0] < 0.7
    assert rests[3] > 2 * rests[0]
    assert max(rests) <= REST_MAX_S * 1.25
    assert all(chosen.pick(100.0) is good for _ in range(20))
    assert any(chosen.pick(200.0) is bad for _ in range(20))
    chosen.succeeded(bad)
    assert bad.rests_until == 0.0


def test_earliest_backoff_is_tried_when_all_have_failed():
    chosen = balancer(1, 1)
    chosen.failed(chosen.targets[0], 0.0)
    chosen.failed(chosen.targets[1], 5.0)
    assert chosen.pick(5.1) is chosen.targets[0]


def test_endpoint_state_survives_an_update():
    chosen = balancer(1, 1)
    chosen.failed(chosen.targets[0], 0.0)
    kept = chosen.targets[0]
    chosen.update([*endpoints(3), Endpoint("10.0.0.9", 8000)])
    assert chosen.targets[0] is kept
    assert kept.failures == 1
    assert kept.endpoint.weight == 3


def test_released_connections_are_no_longer_counted():
    chosen = balancer(1)
    target = chosen.pick(0.0)
    assert target
    assert target.active == 1
    chosen.released(target)
    assert target.active == 0


def _of_policy(policy: str, weights: list[int], ejection: Ejection | None = None) -> Balancer:
    made = Balancer((), random.Random(1).random)
    made.update([Endpoint("10.0.0.1", port, w) for port, w in enumerate(weights, 1)], Balancing(policy), ejection)
    return made


def _port(of: Balancer, source: str = "", now_s: float = 0.0) -> int:
    target = of.pick(now_s, source=source)
    assert target is not None
    return target.endpoint.port


@pytest.mark.parametrize("policy", ["round_robin", "random", "source_hash", "least_request", "of a newer agent"])
def test_every_policy_respects_weights_and_backoff(policy: str) -> None:
    made = _of_policy(policy, [1, 3, 0, 4])
    made.failed(made.targets[3], 0.0)
    ports = Counter(_port(made, str(n)) for n in range(2000))
    assert set(ports) == {1, 2}
    assert 2.5 < ports[2] / ports[1] < 3.5


def test_round_robin_keeps_its_position_across_updates() -> None:
    made = _of_policy("round_robin", [1, 1, 1])
    ports = []
    for _ in range(6):
        ports.append(_port(made))
        made.update([target.endpoint for target in made.targets], Balancing("round_robin"))
    assert ports == [1, 2, 3, 1, 2, 3]


def test_removing_an_endpoint_moves_only_its_sources() -> None:
    five = _of_policy("source_hash", [1] * 5)
    four = _of_policy("source_hash", [1] * 4)
    assert {_port(five, source) for source in map(str, range(200)) if _port(five, source) != _port(four, source)} == {5}


@pytest.mark.parametrize(("share", "chance", "out"), [(10, 100, 1), (50, 100, 2), (100, 100, 3), (100, 0, 0)])
def test_failures_in_a_row_eject_as_many_as_allowed_and_never_the_last(share: int, chance: int, out: int) -> None:
    made = _of_policy("round_robin", [1] * 4, Ejection(2, chance, share, 10_000))
    for left in (4, 4 - out):
        for target in made.targets:
            made.failed(target, 0.0)
        assert len({_port(made, now_s=9.0) for _ in range(8)}) == left
    assert len({_port(made, now_s=11.0) for _ in range(8)}) == 4
