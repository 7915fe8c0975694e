"""The resolver: turns a query packet into a reply packet. It has caches, but no sockets.

Answers are built from the agent's local copies of catalog data (see `source.py`), and cached at two levels. The first
cache holds the records for each name, type and reply size, encoded in several orders for round-robin (`_Rotation`).
These records are reshuffled every second, or in turns if many names are in use. The second cache, `fast_path`, holds
whole replies, keyed by the query packet without its ID. Both caches are invalidated as soon as a service changes. A
query for an unregistered name is answered from memory and never cached, so a flood of such queries is cheap.

Names of other datacenters take the same path, with that datacenter's source; see `datacenters.py`.
"""

from __future__ import annotations

import math
import random
import time
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, count, cycle, islice
from typing import NamedTuple, cast

from msgspec import Struct, field

from rostra.dns.alias import AliasChain, Ask, Known, Step, follow, place, spell_out
from rostra.dns.answer import (
    AnswerPlan,
    DnsConfig,
    make_soa,
    plan_address,
    plan_apex,
    plan_node,
    plan_nothing,
    plan_query,
    plan_reverse,
    plan_servers,
    plan_service,
    plan_soa_below,
    plan_texts,
)
from rostra.dns.datacenters import SILENT, UNREACHABLE, Patience, SiteInstances, aged, plan_all
from rostra.dns.large_plans import LargePlan, LargePlans
from rostra.dns.message import (
    BADVERS,
    CLASS_ANY,
    CLASS_IN,
    FLAG_AA,
    FLAG_RA,
    FLAG_RD,
    FLAG_TC,
    NOERROR,
    NOTHING,
    NXDOMAIN,
    OPT_BYTES,
    REFUSED,
    SERVFAIL,
    TCP_BYTES_MAX,
    TYPE_A,
    TYPE_AAAA,
    TYPE_ANY,
    TYPE_AXFR,
    TYPE_CNAME,
    TYPE_IXFR,
    TYPE_NS,
    TYPE_PTR,
    TYPE_SOA,
    TYPE_TXT,
    UDP_BYTES_MAX,
    UDP_PLAIN_BYTES_MAX,
    Query,
    Record,
    Sections,
    Subnet,
    assemble,
    encode_reply,
    labels_of,
    parse_query,
)
from rostra.dns.name import ALL, Kind, Lookup, parse_name
from rostra.dns.source import (
    AddressesView,
    Instance,
    LiveRows,
    Loading,
    NeedsSteps,
    NodesView,
    PreparedQuery,
    QueriesView,
    ServiceView,
    Source,
)

#: `ROUND_BYTES_MAX` never reduces the number of orders below this.
ROTATIONS = 16
#: Limit of orders per record in a round, if weights differ.
_WEIGHED_MAX = 64
#: The memory limit for one plan's encoded orders.
ROUND_BYTES_MAX = 256 << 10
#: The overhead of each order.
_ORDER_BYTES = 200
#: The memory of a cached answer before any order is encoded, without its records.
_ANSWER_BYTES = 1500
#: The memory of each of its records.
_RECORD_BYTES = 150
#: Encoded orders that one `tick` discards for a reshuffle. Encoding one again costs several fast path replies.
RENEWED_ORDERS_MAX = 500
#: An answer with up to this many records enters the fast path at once, where its remaining orders are encoded. A larger
#: one waits until all are encoded, because the fast path does not share the event loop's time with other work.
_SMALL_RECORDS_MAX = 16
SERVERS_SERVICE = "consul"
#: Host names in one SRV answer whose addresses are looked up.
HOSTS_MAX = 8
#: Identifies a live view in one datacenter's source: a service, a mesh destination, or one of the lists below.
_WatchKey = tuple[Kind, str, Source]
_ADDRESSES = Kind.ADDRESS
_QUERIES = Kind.QUERY
_NODES = Kind.NODE
_NAMES = Kind.EMPTY
#: Answers from data older than this are counted as stale.
STALE_AFTER_S = 5.0
_EXPLAIN = b"\x08_explain"

Draw = Callable[[], bytes]
Count = Callable[[str, int], None]


class Wait(NamedTuple):
    """A result of `resolve`: the catalog data for the answer is still loading. Await `view.ready()` and resolve
    again.
    """

    view: Loading


class Forward:
    """A result of `resolve`: the name is outside our domains, so the caller must forward the query to a recursor."""


class AliasLookup(NamedTuple):
    """A result of `resolve`: the answer has CNAME targets outside our domains.

    Send the queries in `asks` to the recursors, and then call `resolve` again with the results.
    """

    asks: tuple[Ask, ...]


class Explain(NamedTuple):
    """A result of `resolve`: the query is for the TXT records of `_explain.NAME`.

    The caller must produce the lines that explain the answer for `name`, and pass them to `explain_reply`.
    """

    name: bytes


class _Watched(Struct, eq=False):
    """A watched set of catalog data, and the keys of the cached answers to invalidate when that data changes."""

    view: LiveRows
    keys: set[_Key] = field(default_factory=set)
    used: int = 0
    remove: Callable[[], None] = lambda: None
    patience: Patience | None = None
    changed_at: int = 0  # the resolver's count of changes at its latest one


class _Planned(NamedTuple):
    """The rcode and records of an answer, and the watched catalog data from which they were built."""

    plan: AnswerPlan
    watched: tuple[_Watched, ...] = ()


#: A result of `Resolver._select`.
_Selected = _Planned | Wait | int | None


def _wait_briefly(watched: _Watched) -> Wait | None:
    """Return a `Wait` for data that is loading, or None if queries have waited long enough for it."""
    watched.patience = watched.patience or Patience(watched.view)
    return None if watched.patience.is_ready else Wait(watched.patience)


def _depending(plan: AnswerPlan | int, watched: Sequence[_Watched]) -> _Planned | int:
    """Pair a plan with the watches whose changes invalidate it. A bare rcode is returned unchanged."""
    return plan if isinstance(plan, int) else _Planned(plan, tuple(dict.fromkeys(watched)))


def _plan_no_query(queries: LiveRows, lookup: Lookup, soa: bytes) -> AnswerPlan:
    has_below = cast(QueriesView, queries).has_below(lookup.name)
    return plan_nothing(NOERROR if has_below else NXDOMAIN, soa)


class _Key(NamedTuple):
    name: bytes
    qtype: int
    room: int
    answers_max: int


#: The bytes available for records, the maximum number of answers, and that maximum without `udp_answer_limit`.
_Limits = tuple[int, int, int]


class _Wheel:
    """A generator of record orders in which each record comes first in proportion to its weight.

    As on a roulette wheel, each record has an arc sized by its weight. Each order starts at a different point of the
    wheel.
    """

    def __init__(self, records: Sequence[Record], orders: int, chance: Callable[[], float]) -> None:
        # Weighted sampling without replacement (Efraimidis, Spirakis): the earlier, the likelier by weight.
        self._records = sorted(records, key=lambda r: -math.log(1 - chance()) / (r.weight or 1e-9))
        self._ends = list(accumulate(r.weight for r in self._records))
        self._orders = orders
        self._start = int(chance() * self._ends[-1])
        # A golden-ratio stride spreads even a partial round evenly.
        self._stride = next(n for n in count(round(orders * 0.618)) if math.gcd(n, orders) == 1)

    def order(self, number: int, spokes: int, take: int) -> list[Record]:
        """Return one ordering of the records for a weighted round-robin reply. `number` selects the ordering.

        The records are laid out as on a roulette wheel, each with an arc sized by its weight. `spokes` is how many
        evenly spaced points of the wheel are sampled. The records at those points come first, and other records follow.
        """
        whole = self._ends[-1]
        at = self._start + number * self._stride % self._orders * whole // self._orders
        hit = dict.fromkeys(bisect_right(self._ends, (at + n * whole // spokes) % whole) for n in range(spokes))
        others = self._records[:take]
        for index in sorted(hit, reverse=True):
            del others[index : index + 1]
        return [self._records[index] for index in hit] + others


class _Rotation:
    """The records of one answer, encoded in several orders for round-robin replies.

    The records are shuffled once per *round* of replies, and each reply of the round starts at a different record. So
    all records appear, and come first, equally often. `take` is the maximum number of records in a reply. `most` is
    what that maximum would be without `udp_answer_limit`.
    """

    __slots__ = (
        "_dealt",
        "_groups",
        "_next",
        "_round",
        "_shuffled",
        "_step",
        "_weighted",
        "_wheel",
        "fast_path_bytes",
        "fast_path_keys",
        "made",
        "most",
        "offset",
        "plan",
        "room",
        "size",
        "take",
        "wanted",
        "watched",
    )

    def __init__(self, plan: AnswerPlan, key: _Key, limits: _Limits, watched: tuple[_Watched, ...]) -> None:
        self.plan = plan
        self.room, take, most = limits
        if plan.is_cname:
            self.take = 1
        elif plan.needs_all_records:
            self.take = len(plan.records)
        else:
            self.take = take
        self.most = min(len(plan.records), 1 if plan.is_cname else most)
        self.offset = 12 + len(key.name) + 4
        self.size = 0  # memory of the encoded orders
        self.fast_path_keys: list[bytes] = []
        self.fast_path_bytes = 0
        self.watched = watched
        self.made: list[tuple[Sections, bool]] = []
        self._next = 0
        self._shuffled: list[Record] = []
        self._dealt = 0  # orders encoded from this shuffle
        self._step = 1  # records that a reply holds
        self._wheel: _Wheel | None = None
        self._groups: list[list[Record]] = []
        weights = [1] * max(plan.groups) if plan.groups else [r.weight for r in plan.records]
        self._weighted = len(set(weights)) > 1
        self._round = len(weights)  # orders per round
        if self._weighted:
            self._round = max(self._round, min(sum(weights) // math.gcd(*weights), _WEIGHED_MAX * self._round))
        is_shuffled = len(plan.records) > 1 and not (plan.needs_all_records or plan.is_ordered)
        self.wanted = self._round if is_shuffled else 1

    @property
    def bytes_used(self) -> int:
        return _ANSWER_BYTES + _RECORD_BYTES * len(self.plan.records) + self.size

    def draw(self, chance: Callable[[], float]) -> tuple[Sections, bool]:
        """Return the next reply's sections, and whether `udp_answer_limit` left records out. Encodes at most one new
        order.
        """
        made = self.made
        if len(made) < self.wanted:
            made.append(self._encode(chance))
            return made[-1]
        self._next = (self._next + 1) % len(made)
        return made[self._next]

    def renew(self) -> int:
        """Discard the encoded replies, so that later queries get the records in new orders. Return the bytes freed."""
        if self.wanted == 1:
            return 0
        freed, self.size = self.size, 0
        self.made = []
        if self._dealt >= self._round:  # otherwise continue the round, so that rare queries are balanced too
            self._shuffled = []
            self._groups = []
            self._wheel = None
            self._dealt = 0
        return freed

    def _encode(self, chance: Callable[[], float]) -> tuple[Sections, bool]:
        plan = self.plan
        order = self._order(chance)
        chosen = order[: self.take]
        room = self.room - len(plan.edns_option)
        sections = assemble(chosen, plan.authority, plan.additional, self.offset, room, plan.lead, plan.extras)
        if not self._dealt:
            self._step = max(sections.counts[0] - len(plan.lead), 1)
            self.wanted = min(self.wanted, max(ROTATIONS, ROUND_BYTES_MAX // (len(sections.tail) + _ORDER_BYTES)))
        self._dealt += 1
        self.size += len(sections.tail) + _ORDER_BYTES
        return sections, len(chosen) < self.most

    def _order(self, chance: Callable[[], float]) -> Sequence[Record]:
        records = self.plan.records
        if self.wanted == 1:
            return records
        if self.plan.groups:
            return self._order_in_groups(chance)
        if self._weighted:
            self._wheel = self._wheel or _Wheel(records, self._round, chance)
            return self._wheel.order(self._dealt, self._step, self.take)
        if not self._shuffled:
            self._shuffled = sorted(records, key=lambda _: chance())
        # Each reply continues where the last one ended. If a reply has already started there, start one further on.
        size = len(records)
        n = self._dealt % len(records)
        at = (n * self._step + n * math.gcd(size, self._step) // size) % size
        order = self._shuffled[at : at + self.take]
        return order + self._shuffled[: min(at, self.take - len(order))]

    def _order_in_groups(self, chance: Callable[[], float]) -> Sequence[Record]:
        """Return the groups of records in their own order, each shuffled once and rotated by one for each reply."""
        if not self._groups:
            records = iter(self.plan.records)
            self._groups = [sorted(islice(records, size), key=lambda _: chance()) for size in self.plan.groups]
        order: list[Record] = []
        for group in self._groups:
            at = self._dealt % len(group)
            order += group[at:] + group[:at]
        return order


class Resolver:
    """The resolver for the cluster's names. Call `resolve` for each query, `tick` every second, and `close` at
    the end.
    """

    def __init__(
        self,
        config: DnsConfig,
        source: Source,
        *,
        count: Count | None = None,
        clock: Callable[[], float] = time.time,
        chance: Callable[[], float] | None = None,
        cache_max: int = 4096,
        cache_bytes_max: int = 16 << 20,
        fast_path_bytes_max: int = 32 << 20,
        watched_max: int = 4096,
        idle_ticks: int = 600,
    ) -> None:
        self.fast_path: dict[bytes, Draw] = {}
        self.fast_path_hits = 0
        self.dropped = 0  # datagrams that the server had to drop
        #: If set to a dict, it receives the datacenters that answers beyond the local one are built from, by name.
        self.consulted: dict[str, SiteInstances] | None = None
        self._source = source
        self._count = count or (lambda _name, _n: None)
        self._counts: dict[str, int] = {}
        self._clock = clock
        self._chance = chance or random.Random().random  # noqa: S311 - spreads load, guards nothing
        self._cache: OrderedDict[_Key, _Rotation] = OrderedDict()  # least recently shuffled first
        self._cache_bytes = 0
        self._fast_path_bytes = 0
        self._watched: dict[_WatchKey, _Watched] = {}
        self._unwatched_answers: list[_Rotation] = []  # in the fast path until the next tick: no watch invalidates them
        self._nodes: _Watched | None = None
        self._datacenters: _Watched | None = None
        self._first_names: Patience | None = None
        self._now = 0
        self._changes = 0
        self._large: LargePlans[tuple[int, _Selected]] = LargePlans()  # each with `_changes` at its start
        self._cache_max = cache_max
        self._cache_bytes_max = cache_bytes_max
        self._fast_path_bytes_max = fast_path_bytes_max
        self._watched_max = watched_max
        self._idle_ticks = idle_ticks
        self.follow(config)

    # -- what the shell calls -----------------------------------------------------------------------------------

    @property
    def age_s(self) -> float:
        """Return the age in seconds of the catalog data that answers are built from; 0 while connected to a server."""
        return self._source.age_s

    @property
    def source(self) -> Source:
        return self._source

    def follow(self, config: DnsConfig) -> None:
        """Apply a new configuration and clear the cache. Raises ValueError if it has no domain."""
        self._zones = config.zones
        if not self._zones:
            raise ValueError("the DNS domain is empty")
        self._config = config
        self._own_datacenter = config.datacenter.lower()
        self._large.clear()
        self._ra = FLAG_RA if config.recursors else 0
        for key in list(self._cache):
            self._invalidate(key)

    def expect_names(self, wait_s: float) -> Loading:
        """For the next `wait_s` seconds, let queries wait for the list of services instead of failing without it.

        Return what they wait for.
        """
        self._first_names = Patience(self._source.names, wait_s)
        return self._first_names

    def ask(self, source: Source) -> None:
        """Switch to another source of catalog data, and clear the cache."""
        for key in list(self._cache):
            self._invalidate(key)
        self.close()
        self._source = source
        self.follow(self._config)

    def resolve(
        self, packet: bytes, *, tcp: bool = False, known: Known | None = None, may_ask: bool = True
    ) -> bytes | Wait | AliasLookup | Forward | Explain | None:
        """Return the reply to a query packet, or None if the packet must be ignored.

        If the reply cannot be built yet, return what the caller must do first: `Wait`, `AliasLookup`, `Forward` or
        `Explain`. `known` has the recursors' results for an earlier `AliasLookup`. If `may_ask` is false, no further
        `AliasLookup` is returned.
        """
        query = parse_query(packet)
        if not isinstance(query, Query):
            self._add("malformed")
            return query
        if known is None:
            self._add("queries")
        if query.edns_version:
            return self._refuse(packet, query, BADVERS)
        if query.qclass not in (CLASS_IN, CLASS_ANY) or query.qtype in (TYPE_AXFR, TYPE_IXFR):
            return self._refuse(packet, query, REFUSED)
        limits = self._limits(query, tcp)
        key = _Key(query.name, query.qtype, limits[0], limits[1])
        rotation = self._cache.get(key)
        if rotation is None:
            if query.qtype == TYPE_TXT and may_ask and query.name.startswith(_EXPLAIN) and self._is_ours(query.name):
                return Explain(query.name[len(_EXPLAIN) :])
            planned = self._plan(query.name, query.labels, query.qtype, query.client if query.subnet else None)
            if planned is None and self._config.recursors and query.flags & FLAG_RD:
                return Forward()
            if planned is None or isinstance(planned, int):
                return self._refuse(packet, query, REFUSED if planned is None else planned)
            if isinstance(planned, Wait):
                return planned
            if not planned.plan.records and not planned.plan.is_cacheable:
                return packet[:2] + self._nothing(query, planned.plan, tcp)
            led = self._resolve_aliases(query, planned, known, may_ask and bool(self._config.recursors))
            if not isinstance(led, _Planned):
                return led
            if planned.plan.is_for_client:
                query = query.for_its_client()
            rotation = self._new_rotation(key, limits, led)
        else:
            for watched in rotation.watched:
                watched.used = self._now
        sections, is_cut = self._draw(rotation)
        reply = self._encode(query, rotation.plan.rcode, sections, is_cut, tcp, rotation.plan.edns_option)
        if query.is_plain and not tcp and rotation.plan.is_cacheable:
            self._add_to_fast_path(packet[2:], query, rotation)
        while self._cache and (len(self._cache) > self._cache_max or self._cache_bytes > self._cache_bytes_max):
            self._invalidate(next(iter(self._cache)))
        return packet[:2] + reply

    def fail(self, packet: bytes) -> bytes | None:
        """Return a SERVFAIL reply, for a query that could not be resolved in time."""
        query = parse_query(packet)
        return self._refuse(packet, query, SERVFAIL) if isinstance(query, Query) else query

    def explain_reply(self, packet: bytes, lines: Sequence[str], *, tcp: bool) -> bytes:
        """Return the TXT reply with these lines, for a query for which `resolve` returned `Explain`."""
        query = cast(Query, parse_query(packet))
        room = self._limits(query, tcp)[0]
        sections = assemble(plan_texts(lines).records, (), (), 12 + len(query.question), room)
        return packet[:2] + self._encode(query, NOERROR, sections, False, tcp)

    def tick(self) -> None:
        """Reshuffle the records of cached answers, report the metrics, and stop watching data that is no longer
        queried.
        """
        self._now += 1
        while self._unwatched_answers:
            self._leave_fast_path(self._unwatched_answers.pop())
        orders_left = RENEWED_ORDERS_MAX
        for key, rotation in list(self._cache.items()):
            if rotation.plan.authority:
                self._invalidate(key)  # its SOA carries the time
            elif self._datacenters in rotation.watched and (
                rotation.plan.edns_option or any(watched.view.age_s for watched in rotation.watched)
            ):
                self._invalidate(key)  # it carries the age of its data, or must do so now
            elif orders_left > 0 and (rotation.fast_path_keys or (rotation.made and rotation.wanted > 1)):
                orders_left -= len(rotation.made)
                self._leave_fast_path(rotation)  # so the next query also marks its watches as used
                self._cache_bytes -= rotation.renew()
                self._cache.move_to_end(key)
        if self._now % 60 == 0 and not self._source.age_s:  # without servers, a released view could not be reloaded
            for watched_key, watched in list(self._watched.items()):
                is_last_known = watched.view.is_ready and watched.view.age_s
                if self._now - watched.used > self._idle_ticks and not is_last_known:
                    self._unwatch(watched_key, watched)
        if self.fast_path_hits:
            self._add("queries", self.fast_path_hits)
            self._add("hot_queries", self.fast_path_hits)
            self.fast_path_hits = 0
        if self.dropped:
            self._add("dropped_queries", self.dropped)
            self.dropped = 0
        if self._source.age_s > STALE_AFTER_S and "queries" in self._counts:
            self._add("stale_queries", self._counts["queries"])
        for name, n in self._counts.items():
            self._count(f"dns.{name}", n)
        self._counts.clear()

    def close(self) -> None:
        self._large.clear()
        for key, watched in list(self._watched.items()):
            self._unwatch(key, watched)
        for watched in filter(None, (self._nodes, self._datacenters)):
            watched.remove()
        self._nodes = self._datacenters = None
        self._clear_fast_path()
        self._cache.clear()
        self._cache_bytes = 0

    # -- from a question to a rotation --------------------------------------------------------------------------

    def _limits(self, query: Query, tcp: bool) -> _Limits:
        config = self._config
        size = TCP_BYTES_MAX
        take = 1 << 30
        most = 1 << 30
        if not tcp:
            size = UDP_PLAIN_BYTES_MAX
            if query.edns_bytes is not None and query.edns_bytes > size:
                size = min(query.edns_bytes, UDP_BYTES_MAX)
            if size <= UDP_PLAIN_BYTES_MAX:
                take = config.udp_answer_limit or take
        if config.a_record_limit and query.qtype in (TYPE_A, TYPE_AAAA, TYPE_ANY):
            most = config.a_record_limit
        opt = OPT_BYTES + len(query.subnet) if query.edns_bytes is not None else 0
        return size - 12 - len(query.question) - opt, take if take < most else most, most

    def _new_rotation(self, key: _Key, limits: _Limits, planned: _Planned) -> _Rotation:
        plan, watched = planned
        rotation = _Rotation(plan, key, limits, watched)
        if plan.is_cacheable and watched:
            self._cache[key] = rotation
            self._cache_bytes += rotation.bytes_used
            for each in watched:
                each.keys.add(key)
        return rotation

    def _draw(self, rotation: _Rotation) -> tuple[Sections, bool]:
        size = rotation.size
        drawn = rotation.draw(self._chance)
        if rotation.plan.is_cacheable and rotation.watched:
            self._cache_bytes += rotation.size - size
        return drawn

    def _plan(self, name: bytes, labels: Sequence[str], qtype: int, client: Subnet | None = None) -> _Selected:
        """Return the result of `_select`, or a `Wait` for it if it takes several steps."""
        finished = self._large.finished
        if finished and (large := finished.get((name, qtype, client))):
            _, selected = large.use()
            if isinstance(selected, Wait):
                large.expire()
            return selected
        try:
            return self._select(name, labels, qtype, client)
        except NeedsSteps:
            return self._plan_in_steps(name, labels, qtype, client)

    def _plan_in_steps(self, name: bytes, labels: Sequence[str], qtype: int, client: Subnet | None) -> Wait:
        def compute() -> tuple[int, _Selected]:
            return self._changes, self._select(name, labels, qtype, client)

        def invalidate_if_outdated(result: tuple[int, _Selected]) -> None:
            began, selected = result
            for watched in selected.watched if isinstance(selected, _Planned) else ():
                if watched.changed_at > began:
                    for outdated in [one for one in watched.keys if (one.name, one.qtype) == (name, qtype)]:
                        self._invalidate(outdated)

        key = (name, qtype, client)
        large = LargePlan(self._large, key, compute, self._source.in_steps, invalidate_if_outdated)
        return Wait(self._large.pending.setdefault(key, large))

    def _select(self, name: bytes, labels: Sequence[str], qtype: int, client: Subnet | None) -> _Selected:
        """Select the rcode and records that answer a query for `name`.

        Return a `Wait` if the catalog data is still loading, a bare rcode on failure, or None if the name is outside
        our domains.
        """
        config = self._config
        source = self._source
        lookup = parse_name(tuple(labels), qtype, self._zones, self._own_datacenter)
        kind = lookup.kind
        if kind is Kind.OUTSIDE:
            return None
        if self._first_names is not None:
            if not self._first_names.is_ready:
                return Wait(self._first_names)
            self._first_names = None
        if kind is Kind.REVERSE:
            return self._plan_reverse(lookup, qtype)
        soa = make_soa(config, lookup.zone, len(name), int(self._clock()))
        if qtype == TYPE_SOA and kind is not Kind.APEX and kind is not Kind.SERVERS:
            return _Planned(plan_soa_below(soa))
        if lookup.datacenter and lookup.datacenter != self._own_datacenter and kind is not Kind.ADDRESS:
            return self._plan_elsewhere(lookup, qtype, soa, client)
        if kind is Kind.VIRTUAL:
            if not source.is_ready:
                return SERVFAIL
            address = source.virtual(lookup.name)
            if not isinstance(address, bytes):
                return Wait(address)
            lookup = lookup._replace(name=address.hex())
            kind = Kind.ADDRESS if lookup.name else Kind.UNKNOWN
        if kind is Kind.ADDRESS:
            return _Planned(plan_address(lookup, qtype, config, soa))
        if kind is Kind.EMPTY or kind is Kind.UNKNOWN:
            return _Planned(plan_nothing(NOERROR if kind is Kind.EMPTY else NXDOMAIN, soa))
        if kind is Kind.NODE:
            nodes = self._watch_nodes()
            if not isinstance(nodes, _Watched):
                return nodes
            node = source.nodes.get(lookup.name)
            has_below = node is None and source.nodes.has_below(lookup.name)
            return _Planned(plan_node(node, qtype, config, soa, has_below=has_below), (nodes,))
        if kind is Kind.QUERY:
            return self._plan_query(lookup, qtype, soa, client)
        of_servers = kind is Kind.APEX or kind is Kind.SERVERS
        key = (Kind.SERVICE, SERVERS_SERVICE, source) if of_servers else (kind, lookup.name, source)
        watched = self._watch(key)
        if isinstance(watched, Wait):
            return watched
        instances = self._instances(key, watched)
        if kind is Kind.SERVERS and qtype not in (TYPE_SOA, TYPE_NS):
            return _Planned(plan_servers(qtype, instances, config, soa))
        if of_servers:
            return _Planned(plan_apex(lookup, qtype, instances, config, soa))
        if watched is None and not source.is_ready:
            return SERVFAIL
        return _Planned(plan_service(lookup, qtype, instances, config, soa), (watched,) if watched is not None else ())

    def _plan_query(self, lookup: Lookup, qtype: int, soa: bytes, client: Subnet | None) -> _Planned | Wait | int:
        queries = self._watch((_QUERIES, "", self._source))
        if not isinstance(queries, _Watched):
            return queries or SERVFAIL
        query = cast(QueriesView, queries.view).find(lookup.name, client)
        if query is None:
            return _Planned(_plan_no_query(queries.view, lookup, soa))
        key = (Kind.CONNECT if query.is_connect else Kind.SERVICE, query.service, self._source)
        watched = self._watch(key)
        if isinstance(watched, Wait):
            return watched
        if watched is None and not self._source.is_ready:
            return SERVFAIL
        plan = plan_query(query, lookup.zone, qtype, self._instances(key, watched), self._config, soa)
        if plan.rcode == NXDOMAIN and query.has_failover:
            return self._plan_failover(lookup, query, qtype, soa, queries)
        return _Planned(plan, (queries, watched) if watched is not None else ())

    def _plan_reverse(self, lookup: Lookup, qtype: int) -> _Planned | Wait | None:
        nodes = self._watch_nodes() if qtype in (TYPE_PTR, TYPE_ANY) else None
        if not isinstance(nodes, _Watched):
            return nodes if isinstance(nodes, Wait) else None
        ip = bytes.fromhex(lookup.name)
        service = ""
        node = self._source.nodes.by_address(ip)
        if node is None:
            addresses = self._watch((_ADDRESSES, "", self._source))
            if isinstance(addresses, Wait):
                return addresses
            service = cast(AddressesView, addresses.view).service_at(ip) if addresses is not None else ""
        plan = plan_reverse(node, service, self._config) if node is not None or service else None
        return None if plan is None else _Planned(plan)

    # -- other datacenters --------------------------------------------------------------------------------------

    def _plan_elsewhere(self, lookup: Lookup, qtype: int, soa: bytes, client: Subnet | None) -> _Planned | Wait | int:
        """Select the records for a name of another datacenter, or of all datacenters."""
        links = self._watch_datacenters()
        if isinstance(links, Wait):
            return links
        kind = lookup.kind
        config = self._config
        datacenters = self._source.datacenters
        source = self._source if lookup.datacenter == ALL else datacenters.source(lookup.datacenter)
        if source is None or kind is Kind.VIRTUAL:  # a virtual IP is of use only in its own datacenter's mesh
            return _Planned(plan_nothing(NXDOMAIN, soa))
        if kind is Kind.EMPTY:
            return _Planned(plan_nothing(NOERROR, soa))
        if lookup.datacenter == ALL:
            return self._plan_all(lookup, qtype, soa, links)
        key = (kind, "" if kind in (_NODES, _QUERIES) else lookup.name, source)
        watched = self._watch_or_names(key)
        view = watched.view
        problem = source.refusal or datacenters.problem(lookup.datacenter)
        if not view.is_ready:
            self._consult(SiteInstances(lookup.datacenter, problem=problem or SILENT, is_missing=True))
            # Even without a link, this site's servers may have the last known data.
            return (_wait_briefly(watched) or SERVFAIL) if problem else Wait(view)
        instances = () if kind in (_NODES, _QUERIES) else self._instances(key, self._watched.get(key))
        self._consult(SiteInstances(lookup.datacenter, instances, view.age_s, problem or UNREACHABLE))
        if kind is Kind.QUERY:
            query = cast(QueriesView, view).find(lookup.name, client)
            if query is not None:
                return self._plan_failover(lookup, query, qtype, soa, watched)
            plan = _plan_no_query(view, lookup, soa)
        elif kind is Kind.NODE:
            nodes = cast(NodesView, view)
            node = nodes.get(lookup.name)
            plan = plan_node(node, qtype, config, soa, has_below=node is None and nodes.has_below(lookup.name))
        else:
            plan = plan_service(lookup, qtype, instances, config, soa)
        return _depending(aged(plan, view.age_s), [links, watched])

    def _plan_all(self, lookup: Lookup, qtype: int, soa: bytes, links: _Watched) -> _Planned | Wait | int:
        used = [links]
        # Start every watch before waiting for any, so that the datacenters are asked at the same time.
        found = [self._in_site(name, lookup.kind, lookup.name, used) for name in self._source.datacenters.names()]
        sites = [site for site in found if isinstance(site, SiteInstances)]
        if len(sites) < len(found):
            return next(site for site in found if isinstance(site, Wait))
        return _depending(plan_all(lookup, qtype, sites, self._config, soa), used)

    def _plan_failover(
        self, lookup: Lookup, query: PreparedQuery, qtype: int, soa: bytes, queries: _Watched
    ) -> _Planned | Wait | int:
        """Run a prepared query in its own datacenter and then in those of its failover, until one has instances.

        Last known instances are used only if no reachable datacenter has any.
        """
        links = self._watch_datacenters()
        if isinstance(links, Wait):
            return links
        names = self._source.datacenters.names()
        others = [name for name in names if name.lower() != lookup.datacenter]
        kind = Kind.CONNECT if query.is_connect else Kind.SERVICE
        used = [links, queries]
        last_resort: AnswerPlan | int = plan_nothing(NXDOMAIN, soa)
        failover = query.failover(others)
        if not failover and lookup.datacenter == self._own_datacenter:
            return _depending(last_resort, ())
        has_last_known = False
        for name in (lookup.datacenter, *failover):
            site = self._in_site(name, kind, query.service, used)
            if isinstance(site, Wait):
                return site
            plan = plan_query(query, lookup.zone, qtype, site.instances, self._config, soa)
            if site.is_current and plan.rcode != NXDOMAIN:
                return _depending(aged(plan, queries.view.age_s), used)
            if not site.is_current and not has_last_known:
                has_last_known = plan.rcode != NXDOMAIN
                last_resort = aged(plan, site.age_s) if has_last_known else SERVFAIL
        return _depending(last_resort, used)

    def _in_site(self, datacenter: str, kind: Kind, service: str, used: list[_Watched]) -> SiteInstances | Wait:
        """Return what is known about a service in one of several datacenters, and add the watch of it to `used`."""
        datacenters = self._source.datacenters
        source = datacenters.source(datacenter)
        if source is None:
            return SiteInstances(datacenter, problem="it is not linked", is_missing=True)
        key = (kind, service, source)
        watched = self._watch_or_names(key)
        used.append(watched)
        view = watched.view
        problem = source.refusal or datacenters.problem(datacenter)
        if view.is_ready:
            instances = self._instances(key, self._watched.get(key))
            if key not in self._watched:  # no such service, or it has just gone
                used.append(self._watch_or_names(key))
            return self._consult(SiteInstances(datacenter, instances, view.age_s, problem or UNREACHABLE))
        if not problem and (wait := _wait_briefly(watched)):
            return wait
        return self._consult(SiteInstances(datacenter, problem=problem or SILENT, is_missing=True))

    def _consult(self, site: SiteInstances) -> SiteInstances:
        if self.consulted is not None:
            self.consulted[site.datacenter.lower()] = site
        return site

    def _watch_or_names(self, key: _WatchKey) -> _Watched:
        """Watch the data for `key`, or the service names if they do not list that service. It may still be loading."""
        if self._watch(key) is None:
            key = (_NAMES, "", key[2])
            self._watch(key)
        return self._watched[key]

    def _watch_datacenters(self) -> _Watched | Wait:
        if self._datacenters is None:
            self._datacenters = _Watched(self._source.datacenters)
            self._datacenters.remove = self._datacenters.view.on_change(self._datacenters_changed)
        return self._datacenters if self._datacenters.view.is_ready else Wait(self._datacenters.view)

    def _datacenters_changed(self) -> None:
        if self._datacenters is not None:
            self._changed(self._datacenters)
        for key, watched in list(self._watched.items()):
            if key[2].is_closed:
                self._unwatch(key, watched)

    # -- aliases ------------------------------------------------------------------------------------------------

    def _resolve_aliases(
        self, query: Query, planned: _Planned, known: Known | None, may_ask: bool
    ) -> _Planned | Wait | AliasLookup:
        """Resolve the host names that an answer's CNAME or SRV records point to, and add their addresses to the answer.

        The addresses come from our zones or from recursors. An answer that gains addresses is not cached. If there is
        nothing to resolve, `planned` is returned unchanged.
        """
        plan = planned.plan
        if plan.is_cname:
            hosts = list(plan.records) if query.qtype != TYPE_CNAME else []
        else:
            hosts = [r for r in plan.records if r.target and not r.glue]
        if not hosts or not (known is not None or may_ask or any(self._is_ours(r.target) for r in hosts)):
            return planned
        if plan.is_cname:
            chain = self._follow(query.name, self._pick(hosts), query.qtype, known, may_ask)
            if not isinstance(chain, AliasChain):
                return AliasLookup((chain,)) if isinstance(chain, Ask) else chain
            lead, records = place(chain, 12 + len(query.question))
            return _Planned(AnswerPlan(records=records, lead=tuple(lead)))
        asks: list[Ask] = []
        extras: list[bytes] = []
        for target in list({r.target: None for r in hosts})[:HOSTS_MAX]:
            found = self._follow(b"", Step(0, target), TYPE_A, known, may_ask)
            if isinstance(found, Wait):
                return found
            if isinstance(found, Ask):
                asks.append(found)
            else:
                extras += spell_out(found, target)
        return AliasLookup(tuple(asks)) if asks else _Planned(plan._replace(extras=tuple(extras), is_cacheable=False))

    def _follow(
        self, question: bytes, first: Step, qtype: int, known: Known | None, may_ask: bool
    ) -> AliasChain | Ask | Wait:
        return cast("AliasChain | Ask | Wait", follow(question, first, qtype, self._own, known, may_ask=may_ask))

    def _own(self, name: bytes, qtype: int) -> AliasChain | Wait | None:
        """Resolve a name in our own zones. Return None if it is outside them."""
        planned = self._plan(name, labels_of(name), qtype) if self._is_ours(name) else None
        if not isinstance(planned, _Planned):
            return AliasChain([], ()) if isinstance(planned, int) else planned
        records = planned.plan.records
        if planned.plan.is_cname and records and qtype != TYPE_CNAME:
            return AliasChain([self._pick(records)], ())
        return AliasChain([], records)

    def _is_ours(self, name: bytes) -> bool:
        labels = labels_of(name.lower())
        return any(labels[-len(zone) :] == zone for zone in self._zones)

    def _pick(self, hosts: Sequence[Record]) -> Step:
        """Pick one of several CNAME records at random."""
        record = hosts[int(self._chance() * len(hosts))]
        return Step(int.from_bytes(record.wire[6:10], "big"), record.target)

    # -- live views ---------------------------------------------------------------------------------------------

    def _view(self, key: _WatchKey) -> LiveRows | None:
        kind, name, source = key
        if kind is Kind.SERVICE:
            return source.service(name)
        if kind is Kind.CONNECT:
            return source.connect(name)
        if kind is Kind.INGRESS:
            return source.ingress(name)
        if kind is _NAMES:
            return source.names
        if kind is _NODES:
            return source.nodes
        return source.queries if kind is _QUERIES else source.addresses

    def _watch(self, key: _WatchKey) -> _Watched | Wait | None:
        """Watch the catalog data for `key` and return it, or a `Wait` while it loads. Return None for an unknown
        service.
        """
        watched = self._watched.pop(key, None)
        if watched is None:
            view = self._view(key)
            if view is None:
                return None
            if len(self._watched) >= self._watched_max:
                # Several at once, because finding them takes a millisecond.
                by_use = sorted(self._watched.items(), key=lambda item: item[1].used)
                for oldest in by_use[: 1 + self._watched_max // 64]:
                    self._unwatch(*oldest)
            watched = _Watched(view)
            watched.remove = view.on_change(lambda: self._changed(watched))
        self._watched[key] = watched  # last, so that the next watch of the same answer does not evict it
        watched.used = self._now
        return watched if watched.view.is_ready else Wait(watched.view)

    def _watch_nodes(self) -> _Watched | Wait | int:
        if not self._source.is_ready:
            return SERVFAIL
        if self._nodes is None:
            watched = self._nodes = _Watched(self._source.nodes)
            watched.remove = watched.view.on_change(lambda: self._changed(watched))
        return self._nodes if self._nodes.view.is_ready else Wait(self._nodes.view)

    def _instances(self, key: _WatchKey, watched: _Watched | None) -> Sequence[Instance]:
        if watched is None:
            return ()
        instances = cast(ServiceView, watched.view).instances()
        if not instances and self._view(key) is None and self._watched.get(key) is watched:
            self._unwatch(key, watched)  # deregistered: the watch of all service names will notice its return
        return instances

    def _changed(self, watched: _Watched) -> None:
        self._changes = watched.changed_at = self._changes + 1
        for key in list(watched.keys):
            self._invalidate(key)

    def _unwatch(self, key: _WatchKey, watched: _Watched) -> None:
        watched.remove()
        self._changed(watched)
        del self._watched[key]

    def _invalidate(self, key: _Key) -> None:
        rotation = self._cache.pop(key)
        self._cache_bytes -= rotation.bytes_used
        for watched in rotation.watched:
            watched.keys.discard(key)
        self._leave_fast_path(rotation)

    # -- encoding -----------------------------------------------------------------------------------------------

    def _encode(
        self, query: Query, rcode: int, sections: Sections, is_cut: bool, tcp: bool, option: bytes = b""
    ) -> bytes:
        flags = FLAG_AA | self._ra
        wants_tc = self._config.truncation_flag
        if not tcp and ((sections.truncated and wants_tc != "never") or (is_cut and wants_tc == "always")):
            flags |= FLAG_TC
            self._add("truncated")
        return encode_reply(query, rcode, flags, sections, option)

    def _add_to_fast_path(self, fast_path_key: bytes, query: Query, rotation: _Rotation) -> None:
        is_small = len(rotation.plan.records) <= _SMALL_RECORDS_MAX and rotation.wanted <= ROTATIONS
        if fast_path_key in self.fast_path or not (is_small or len(rotation.made) == rotation.wanted):
            return
        size = _ANSWER_BYTES + rotation.wanted * (rotation.size // len(rotation.made) + len(fast_path_key))
        if not rotation.watched:
            size += rotation.bytes_used
        if self._fast_path_bytes + size > self._fast_path_bytes_max:
            self._clear_fast_path()
            return
        if not rotation.watched:
            self._unwatched_answers.append(rotation)
        self._fast_path_bytes += size
        rotation.fast_path_bytes += size
        rotation.fast_path_keys.append(fast_path_key)
        self.fast_path[fast_path_key] = cycle(self._replies(query, rotation)).__next__

    def _replies(self, query: Query, rotation: _Rotation) -> Iterator[bytes]:
        """Yield a reply for each order, beginning after the last one that was sent. Each is encoded on first use."""
        rcode = rotation.plan.rcode
        option = rotation.plan.edns_option
        made = rotation.made
        first = len(made)
        for n in range(first, first + rotation.wanted):
            sections, is_cut = self._draw(rotation) if len(made) <= n < rotation.wanted else made[n % len(made)]
            yield self._encode(query, rcode, sections, is_cut, False, option)

    def _leave_fast_path(self, rotation: _Rotation) -> None:
        for fast_path_key in rotation.fast_path_keys:
            self.fast_path.pop(fast_path_key, None)
        rotation.fast_path_keys.clear()
        self._fast_path_bytes -= rotation.fast_path_bytes
        rotation.fast_path_bytes = 0

    def _clear_fast_path(self) -> None:
        for rotation in (*self._cache.values(), *self._unwatched_answers):
            self._leave_fast_path(rotation)
        self._unwatched_answers.clear()

    def _nothing(self, query: Query, plan: AnswerPlan, tcp: bool) -> bytes:
        """Encode an NXDOMAIN or NODATA reply.

        This bypasses the round-robin cache, so that a flood of queries for unknown names stays cheap.
        """
        if plan.rcode == NXDOMAIN:
            self._add("nxdomain")
        sections = Sections((0, len(plan.authority), 0), b"".join(plan.authority), False)
        return self._encode(query, plan.rcode, sections, False, tcp)

    def _refuse(self, packet: bytes, query: Query, rcode: int) -> bytes:
        self._add({SERVFAIL: "servfail", REFUSED: "refused"}.get(rcode, "badvers"))
        return packet[:2] + encode_reply(query, rcode, self._ra, NOTHING)

    def _add(self, name: str, n: int = 1) -> None:
        self._counts[name] = self._counts.get(name, 0) + n
