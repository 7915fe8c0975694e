"""All rows, in the order in which they run."""

from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from itertools import product

from bench.compare import datasets, large, loads, teams, vault
from bench.compare.cluster import Place
from bench.compare.dns_rate import DnsRate
from bench.compare.failover import failover
from bench.compare.http_rate import HttpRate
from bench.compare.idle import IdleMemory, idle_cpu
from bench.compare.loads import Items
from bench.compare.proxy_rate import ProxyBulk, ProxyHttp, through_envoy
from bench.compare.replay_rate import ReplayRate
from bench.compare.row import PER_S, Row
from bench.compare.side import LargeData, Measurement
from bench.compare.watches import wake_time
from bench.processes import Failure

GROUPS = {
    "targets": "varied loads that have a target",
    "varied": "other varied loads",
    "basic": "writes, repeated reads, blocking queries, failover and the proxy",
    "idle": "memory and CPU use without load",
    "envoy": "the built-in proxy beside Envoy",
    "large": "500,000 keys, 100,000 instances and 50,000 tokens",
}
TARGETS, VARIED, BASIC, IDLE, ENVOY, LARGE = ((name,) for name in GROUPS)

WRITE_SHARE = 0.05
#: About 5% of the rate at which Consul answers DNS queries on two cores.
DNS_UPDATES_PER_S = 200
_KEYS = Items(teams.KEYS)
_SERVICES = Items(teams.SERVICES)
_ZIPF_KEYS = Items(teams.KEYS, is_zipf=True)
_ZIPF_SERVICES = Items(teams.SERVICES, is_zipf=True)


def select(patterns: Sequence[str]) -> list[Row]:
    """Return the rows that match any of these names, groups or wildcard patterns; without patterns, all rows."""

    def matches(row: Row, pattern: str) -> bool:
        return pattern in row.groups or fnmatchcase(row.name, pattern)

    parts = (_empty_cluster, _key_reads, _writes, _recorded, _vault, _proxy, _beside_envoy, _discovery, _many_keys)
    rows = [row for part in (*parts, _large) for row in part()]
    for pattern in patterns:
        if not any(matches(row, pattern) for row in rows):
            raise Failure(f"no row or group matches {pattern!r}: --list shows them")
    return [row for row in rows if not patterns or any(matches(row, pattern) for pattern in patterns)]


def _at(place: Place, name: str, title: str, clients: int = teams.TEAMS) -> tuple[str, str]:
    """Return the name and title of a row that is measured in several places."""
    return f"{name}-{clients}-{place.name.lower()}", f"{title}, {clients} client{'s' * (clients > 1)}, at {place}"


def _empty_cluster() -> Iterator[Row]:
    yield Row("idle-cpu", "CPU use of an idle server", idle_cpu, IDLE, unit="%", needs=())
    for name, what, place in (("server", "server", Place.FOLLOWER), ("client", "client agent", Place.CLIENT)):
        yield Row(f"idle-memory-{name}", f"Memory of an idle {what}", IdleMemory(place), IDLE, unit="MB", needs=())
    title = "Leader killed with `kill -9`: time to the next acknowledged write"
    yield Row("failover", title, failover, BASIC, unit="s", needs=(), has_warm_up=False)


def _key_reads() -> Iterator[Row]:
    at_random = "`GET` of 20,000 keys at random"
    for name, title, keys, clients, targets in (
        ("get-random", at_random, _KEYS, 64, (1.0, None, 2.0)),
        ("get-random", at_random, _KEYS, 1, (0.9, 1.0, 1.0)),
        ("get-one", "`GET` of one key", Items(1), 1, (0.9, 1.0, 1.0)),
    ):
        for place, target in zip(Place, targets):
            rate = HttpRate(loads.key_reads(keys), place, clients, datasets.keys)
            groups = (TARGETS if target else VARIED) + (BASIC if keys.count == 1 else ())
            yield Row(*_at(place, name, title, clients), rate, groups, target)
    for place in (Place.LEADER, Place.CLIENT):
        rate = HttpRate(loads.key_reads(Items(100)), place, dataset=datasets.keys, is_shared=True)
        yield Row(*_at(place, "get-repeated", "`GET` of the same 100 keys with one token"), rate, BASIC)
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


def _writes() -> Iterator[Row]:
    for name, title, load, places, counts in (
        ("put", "`PUT` of a key", loads.key_writes(_KEYS), (Place.LEADER, Place.CLIENT), (64, 1)),
        ("register", "Register and deregister a service", loads.agent_registrations, (Place.CLIENT,), (16, 1)),
        ("catalog-register", "Register in the catalog", loads.catalog_registrations, (Place.LEADER,), (64,)),
    ):
        for clients, place in product(counts, places):
            yield Row(*_at(place, name, title, clients), HttpRate(load, place, clients), BASIC)


def _recorded() -> Iterator[Row]:
    for name, title, clients in (
        ("vault", "Recorded requests of Vault's storage backend", vault.CLIENTS),
        ("nomad", "Recorded requests of Nomad's service sync", 1),
    ):
        yield Row(*_at(Place.CLIENT, f"replay-{name}", title, clients), ReplayRate(name, clients), VARIED)
    listing = loads.repeated(loads.Request("GET", "/v1/agent/services"))
    rate = HttpRate(listing, Place.CLIENT, 1, datasets.local_services)
    yield Row(*_at(Place.CLIENT, "local-services", "List three local services", 1), rate, BASIC, target=0.55)


def _vault() -> Iterator[Row]:
    for name, load in (("read", vault.secret_reads), ("write", vault.secret_writes)):
        title = f"Vault without its cache {name}s 1,000 secrets at random, {vault.CLIENTS} clients"
        yield Row(f"vault-{name}", title, vault.VaultRate(load), TARGETS, target=1.0, needs=("wrk", "vault"))


def _proxy() -> Iterator[Row]:
    for name, title, rate, unit in (
        ("http", "HTTP requests over 64 connections", ProxyHttp(64), PER_S),
        ("reconnect", "new connections, 16 clients", ProxyHttp(16, reconnects=True), PER_S),
        ("memory", "memory after new connections", ProxyHttp(16, reconnects=True, reports_memory=True), "MB"),
    ):
        target = 1.0 if name == "http" else None
        yield Row(f"proxy-{name}", f"Built-in proxy: {title}", rate, BASIC, target, unit, needs=("wrk", "nginx"))


def _beside_envoy() -> Iterator[Row]:
    for name, title, rate in (
        ("bulk-1", "Bulk transfer, 1 stream", ProxyBulk(1)),
        ("bulk-4", "Bulk transfer, 4 streams", ProxyBulk(4)),
        ("http", "HTTP, 64 connections", ProxyHttp(64)),
        ("reconnect", "New connections, resumed", ProxyHttp(16, reconnects=True)),
        ("handshake", "New connections, full handshake", ProxyHttp(16, reconnects=True, resumes_sessions=False)),
    ):
        unit, generator = ("Gbit/s", "iperf3") if isinstance(rate, ProxyBulk) else (PER_S, "wrk")
        needs = ("envoy", "nginx", generator)
        yield Row(f"envoy-{name}", title, rate, ENVOY, unit=unit, needs=needs, peer=through_envoy(rate))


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
    rate = HttpRate(large, Place.CLIENT, dataset=datasets.single_services, is_shared=True)
    yield Row(
        *_at(Place.CLIENT, "health-repeated", "Health of one service of 100 instances with one token"), rate, BASIC
    )
    for name, kind, service, size in (("srv", "SRV", datasets.SMALL, 10), ("large", "A", datasets.LARGE, 100)):
        title = f"DNS {kind} queries for one service of {size} instances, at a client agent"
        queries = DnsRate([service], kind, datasets.single_services)
        yield Row(f"dns-repeated-{name}", title, queries, BASIC, needs=("dnsperf",))
    title = "Median time to wake 1,000 blocking queries at a client agent"
    yield Row("watch", title, wake_time, BASIC, unit="ms", needs=())


def _many_keys() -> Iterator[Row]:
    """This row is the shared cluster's last, because its keys would slow down snapshots and garbage collections."""
    rate = HttpRate(loads.key_reads(Items(teams.MANY_KEYS)), Place.CLIENT, dataset=datasets.many_keys)
    yield Row(*_at(Place.CLIENT, "get-many", "`GET` of 200,000 keys at random"), rate, VARIED)


def _large() -> Iterator[Row]:
    """Rows with the same data are adjacent, so that it is loaded once."""
    critical = large.CatalogRead("/v1/health/state/critical", lambda checks: checks == [])
    in_rack = large.CatalogRead(
        "/v1/catalog/services?node-meta=rack:r1",
        lambda names: teams.service(0) in names and teams.service(1) not in names,
    )

    def memory(name: str, data: LargeData) -> Row:
        title = f"Memory of a server with {data.count:,} {name}"
        return Row(f"{name}-memory", title, large.ServerMemory(data), LARGE, target=2, unit="MB", needs=())

    def cpu_time(name: str, task: str, measurement: Measurement, target: float = 1.0) -> Row:
        return Row(name, f"CPU time to {task}", measurement, LARGE, target, unit="ms", needs=())

    yield memory("keys", large.KEYS)
    yield cpu_time("keys-folders", "list two folders above 500,000 keys", large.folder_listing, target=10)
    title = "First `GET` of each key, 64 clients, at the leader"
    yield Row("keys-first-read", title, large.first_key_reads, LARGE, target=0.5)
    title = "First health read of each service, 64 clients, at the leader"
    yield Row("services-first-read", title, large.first_health_reads, LARGE, target=1.0)
    yield memory("instances", large.INSTANCES)
    yield cpu_time("instances-critical", "find no critical check among 100,000 instances", critical)
    yield cpu_time("instances-node-meta", "list the services of 1% of those instances by `node-meta`", in_rack)
    yield memory("tokens", large.TOKENS)
    yield cpu_time("tokens-delete", "delete a token while 2,000 others hold blocking queries", large.token_deletion)
