"""All rows, in the order in which they run."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase

from bench.compare import datasets, loads, teams
from bench.compare.cluster import Place
from bench.compare.dns_rate import DnsRate
from bench.compare.http_rate import HttpRate
from bench.compare.loads import Items
from bench.compare.row import Row
from bench.processes import Failure

GROUPS = {
    "targets": "varied loads that have a target",
    "varied": "other varied loads",
    "basic": "writes, repeated reads, blocking queries, failover and the proxy",
}
TARGETS, VARIED, BASIC = ((name,) for name in GROUPS)

WRITE_SHARE = 0.05
#: About 5% of the rate at which Consul answers DNS queries on two cores.
DNS_UPDATES_PER_S = 200
_KEYS, _SERVICES = Items(teams.KEYS), Items(teams.SERVICES)
_ZIPF_KEYS, _ZIPF_SERVICES = Items(teams.KEYS, is_zipf=True), Items(teams.SERVICES, is_zipf=True)


def select(patterns: Sequence[str]) -> list[Row]:
    """Return the rows that match any of these names, groups or wildcard patterns; without patterns, all rows."""

    def matches(row: Row, pattern: str) -> bool:
        return pattern in row.groups or fnmatchcase(row.name, pattern)

    rows = [*_key_reads(), *_discovery()]
    for pattern in patterns:
        if not any(matches(row, pattern) for row in rows):
            raise Failure(f"no row or group matches {pattern!r}: --list shows them")
    return [row for row in rows if not patterns or any(matches(row, pattern) for pattern in patterns)]


def _at(place: Place, name: str, title: str, clients: int = teams.TEAMS) -> tuple[str, str]:
    """Return the name and title of a row that is measured in several places."""
    return f"{name}-{clients}-{place.name.lower()}", f"{title}, {clients} client{'s' * (clients > 1)}, at {place}"


def _key_reads() -> Iterator[Row]:
    at_random = "`GET` of 20,000 keys at random"
    for name, title, keys, clients, targets in (
        ("get-random", at_random, _KEYS, 64, (1.0, None, 2.0)),
        ("get-random", at_random, _KEYS, 1, (0.9, 0.9, 1.0)),
        ("get-one", "`GET` of one key", Items(1), 1, (0.9, 0.9, 1.0)),
    ):
        for place, target in zip(Place, targets):
            rate = HttpRate(loads.key_reads(keys), place, clients, datasets.keys)
            yield Row(*_at(place, name, title, clients), rate, TARGETS if target else VARIED, target)
    for place in (Place.LEADER, Place.CLIENT):
        rate = HttpRate(loads.key_reads(Items(100)), place, dataset=datasets.keys)
        yield Row(*_at(place, "get-repeated", "`GET` of the same 100 keys"), rate, BASIC)
    with_writes = loads.mixed(loads.key_reads(_KEYS), loads.key_writes(_KEYS), WRITE_SHARE)
    zipf_with_writes = loads.mixed(loads.key_reads(_ZIPF_KEYS), loads.key_writes(_ZIPF_KEYS), WRITE_SHARE)
    for name, title, load, reconnects in (
        ("get-zipf", "`GET` of 20,000 keys, Zipf", loads.key_reads(_ZIPF_KEYS), False),
        ("get-put-random", f"{at_random} with 5% `PUT`", with_writes, False),
        ("get-put-zipf", "`GET` of 20,000 keys, Zipf, with 5% `PUT`", zipf_with_writes, False),
        ("get-reconnect", f"{at_random}, each on a new connection", loads.key_reads(_KEYS), True),
    ):
        rate = HttpRate(load, Place.CLIENT, dataset=datasets.keys, reconnects=reconnects)
        yield Row(*_at(Place.CLIENT, name, title), rate, VARIED)


def _discovery() -> Iterator[Row]:
    for name, order, services, target in (
        ("random", "at random", _SERVICES, 3),
        ("zipf", "Zipf", _ZIPF_SERVICES, None),
    ):
        load = loads.mixed(loads.health_reads(services), loads.check_updates(services), WRITE_SHARE)
        title = f"Health of 1,000 services of 10 instances, {order}, with 5% check updates"
        rate = HttpRate(load, Place.CLIENT, dataset=datasets.many_services)
        yield Row(*_at(Place.CLIENT, f"health-{name}", title), rate, TARGETS if target else VARIED, target)
    yield Row(
        "dns-random",
        f"DNS A queries for 1,000 names at random, with {DNS_UPDATES_PER_S} check updates a second, at a client agent",
        DnsRate(range(teams.SERVICES), "A", datasets.many_services, DNS_UPDATES_PER_S),
        TARGETS,
        target=5,
        needs=("dnsperf",),
    )
    large = loads.repeated(loads.health_read(teams.service(datasets.LARGE)))
    rate = HttpRate(large, Place.CLIENT, dataset=datasets.single_services)
    yield Row(*_at(Place.CLIENT, "health-repeated", "Health of one service of 100 instances"), rate, BASIC)
    yield Row(
        "dns-repeated",
        "DNS SRV queries for one service of 10 instances, at a client agent",
        DnsRate([datasets.SMALL], "SRV", datasets.single_services),
        BASIC,
        needs=("dnsperf",),
    )
