"""Failover between the priorities of an upstream that leads to other sites."""

from collections import Counter
from random import Random
from types import SimpleNamespace
from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from rostra.connect_proxy.outbound import FIRST_ROUTE_ATTEMPTS, Outbound, OutboundPolicy
from rostra.connect_proxy.snapshot import Endpoint, Priority, Upstream


def priority(site: str, *hosts: str) -> Priority:
    identity = f"spiffe://{site}.consul/ns/default/dc/{site}/svc/my_db"
    endpoints = tuple(Endpoint(host, 1) for host in hosts)
    return Priority(identity, f"my_db.default.{site}.internal.{site}.consul", endpoints, 1500, site)


def upstream(*priorities: Priority) -> Upstream:
    return Upstream("my_db", "127.0.0.1", 1, "dc1", priorities[0].identity, priorities=priorities)


def dial(outbound: Outbound, now_s: float, *working: str) -> list[str]:
    """Make one connection, at which only the hosts `working` respond. Return the hosts that were dialed."""
    policy = OutboundPolicy(outbound, lambda: now_s, lambda *_: None)
    dialed = []
    while (target := policy.target()) is not None:
        dialed.append(target.host)
        if target.host in working:
            policy.succeeded()
            policy.closed()
            break
        policy.failed("timeout")
    return dialed


def test_connection_fails_over_at_once_and_traffic_returns_after_the_backoff() -> None:
    sites = priority("dc1", "a"), priority("dc2", "g", "h"), priority("dc3", "z")
    outbound = Outbound(upstream(*sites), "dc1.consul", Random(1).random)
    assert sorted(dial(outbound, 0, "z")) == ["a", "g", "h", "z"]
    outbound.update(upstream(sites[1], sites[0], sites[2]), "dc1.consul")
    assert dial(outbound, 0.1, "z") == ["z"], "a new order keeps the backoff"
    assert sorted(dial(outbound, 0.1)) == ["a", "g", "h", "z"], "hosts in backoff are the last resort"
    outbound.update(upstream(*sites), "dc1.consul")
    assert dial(outbound, 60, "a", "z") == ["a"]
    assert outbound.connections == 0


def test_many_dead_instances_leave_attempts_for_the_next_site() -> None:
    outbound = Outbound(upstream(priority("dc1", *"abcdefgh"), priority("dc2", "z")), "dc1.consul", Random(1).random)
    assert dial(outbound, 0, "z")[FIRST_ROUTE_ATTEMPTS:] == ["z"]


@given(
    st.lists(st.tuples(st.integers(0, 12), st.sampled_from((0, 2, 4, 8))), min_size=1, max_size=6),
    st.sampled_from(("timeout", "refused", "hung_up", "refused_by_peer")),
)
def test_failing_connection_uses_its_attempts_and_no_more(sites, reason) -> None:
    priorities = [
        replace(priority(f"dc{i}", *(f"{i}-{n}" for n in range(hosts))), gateway_attempts=gateway_attempts)
        for i, (hosts, gateway_attempts) in enumerate(sites)
    ]
    outbound = Outbound(upstream(*priorities), "dc1.consul", Random(1).random)
    policy = OutboundPolicy(outbound, lambda: 0, lambda *_: None)
    dialed = Counter[str]()

    while (target := policy.target()) is not None:
        dialed[target.host] += 1
        policy.failed(reason)

    assert dialed.total() <= 8
    assert outbound.connections == 0
    for i, (hosts, gateway_attempts) in enumerate(sites):
        counts = [dialed[f"{i}-{n}"] for n in range(hosts)]
        if gateway_attempts and reason == "hung_up":
            allowed = gateway_attempts if hosts else 0
        else:
            allowed = min(hosts, 2) if gateway_attempts and reason == "refused_by_peer" else hosts
            assert set(counts) <= {0, 1}
        assert sum(counts) <= allowed
        assert sum(counts) == allowed or dialed.total() == 8


def test_shared_gateway_is_dialed_with_each_site_s_server_name_and_identity() -> None:
    sites = [replace(priority(site, "gateway"), gateway_attempts=2) for site in ("dc2", "dc3")]
    policy = OutboundPolicy(Outbound(upstream(*sites), "dc1.consul", Random(1).random), lambda: 0, lambda *_: None)
    for site, other in (sites, sites[::-1]):
        target = policy.target()
        assert target is not None
        assert target.server_name == site.server_name
        assert target.identity == site.identity
        own: Any = SimpleNamespace(uri=site.identity)
        wrong: Any = SimpleNamespace(uri=other.identity)
        assert policy.admit(own) is None
        assert policy.admit(wrong) == ("wrong_identity",)
        policy.failed("hung_up")
        assert policy.target() == target, "the gateway may choose another instance"
        policy.failed("hung_up")


def test_priorities_replace_the_endpoints_for_older_proxies() -> None:
    both = replace(upstream(priority("dc2", "z")), endpoints=(Endpoint("a", 1),))
    assert dial(Outbound(both, "dc1.consul", Random(1).random), 0) == ["z"]
