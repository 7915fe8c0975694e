"""The resolver: turns a query packet into a reply packet. It has caches, but no sockets.

Answers are built from the agent's local copies of catalog data (see `source.py`), and cached at two levels. The first
cache holds the records for each name, type and reply size, encoded in several orders for round-robin (`rotation.py`).
These records are reshuffled every second, or in turns if many names are in use. The second cache, `fast_path`, holds
whole replies, keyed by the query packet without its ID. Both caches are invalidated as soon as a service changes. A
query for an unregistered name is answered from memory and never cached, so a flood of such queries is cheap.

Names of other datacenters take the same path, with that datacenter's source; see `datacenter_planner.py`.
"""

import random
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from itertools import cycle
from typing import NamedTuple, cast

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
from rostra.dns.datacenter_planner import DatacenterPlanner, plan_no_query
from rostra.dns.datacenters import Patience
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
from rostra.dns.name import Kind, Lookup, parse_name
from rostra.dns.rotation import ANSWER_BYTES, ROTATIONS, Limits, Rotation
from rostra.dns.source import (
    AddressesView,
    Loading,
    NeedsSteps,
    QueriesView,
    Source,
)
from rostra.dns.watches import ADDRESSES, QUERIES, AnswerKey, Planned, Wait, Watched, Watches

#: Encoded orders that one `tick` discards for a reshuffle. Encoding one again costs several fast path replies.
RENEWED_ORDERS_MAX = 500
#: An answer with up to this many records enters the fast path at once, where its remaining orders are encoded. A larger
#: one waits until all are encoded, because the fast path does not share the event loop's time with other work.
_SMALL_RECORDS_MAX = 16
SERVERS_SERVICE = "consul"
#: Host names in one SRV answer whose addresses are looked up.
HOSTS_MAX = 8
#: Answers from data older than this are counted as stale.
STALE_AFTER_S = 5.0
_EXPLAIN = b"\x08_explain"

Draw = Callable[[], bytes]
Count = Callable[[str, int], None]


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


#: A result of `Resolver._select`.
_Selected = Planned | Wait | int | None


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
        self._source = source
        self._count = count or (lambda _name, _n: None)
        self._counts: dict[str, int] = {}
        self._clock = clock
        self._chance = chance or random.Random().random  # noqa: S311 - spreads load, guards nothing
        self._cache: OrderedDict[AnswerKey, Rotation] = OrderedDict()  # least recently shuffled first
        self._cache_bytes = 0
        self._fast_path_bytes = 0
        self._watches = Watches(self._invalidate, watched_max)
        self.datacenters = DatacenterPlanner(config, source, self._watches)
        self._unwatched_answers: list[Rotation] = []  # in the fast path until the next tick: no watch invalidates them
        self._nodes: Watched | None = None
        self._first_names: Patience | None = None
        self._large: LargePlans[tuple[int, _Selected]] = LargePlans()  # each with `Watches.changes` at its start
        self._cache_max = cache_max
        self._cache_bytes_max = cache_bytes_max
        self._fast_path_bytes_max = fast_path_bytes_max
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
        self.datacenters.follow(config, self._source)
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
        key = AnswerKey(query.name, query.qtype, limits[0], limits[1])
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
            if not isinstance(led, Planned):
                return led
            if planned.plan.is_for_client:
                query = query.for_its_client()
            rotation = self._new_rotation(key, limits, led)
        else:
            for watched in rotation.watched:
                watched.used = self._watches.now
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
        self._watches.now += 1
        while self._unwatched_answers:
            self._leave_fast_path(self._unwatched_answers.pop())
        orders_left = RENEWED_ORDERS_MAX
        is_too_stale = self._source.age_s > self._config.stale_s_max
        for key, rotation in list(self._cache.items()):
            if is_too_stale:
                self._invalidate(key)
            elif rotation.plan.authority:
                self._invalidate(key)  # its SOA carries the time
            elif self.datacenters.links in rotation.watched and (
                rotation.plan.edns_option or any(watched.view.age_s for watched in rotation.watched)
            ):
                self._invalidate(key)  # it carries the age of its data, or must do so now
            elif orders_left > 0 and (rotation.fast_path_keys or (rotation.made and rotation.wanted > 1)):
                orders_left -= len(rotation.made)
                self._leave_fast_path(rotation)  # so the next query also marks its watches as used
                self._cache_bytes -= rotation.renew()
                self._cache.move_to_end(key)
        # Without servers, a released view could not be reloaded.
        if self._watches.now % 60 == 0 and not self._source.age_s:
            self._watches.unwatch_idle(self._idle_ticks)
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
        self._watches.close()
        if self._nodes is not None:
            self._nodes.remove()
        self._nodes = None
        self.datacenters.close()
        self._clear_fast_path()
        self._cache.clear()
        self._cache_bytes = 0

    # -- from a question to a rotation --------------------------------------------------------------------------

    def _limits(self, query: Query, tcp: bool) -> Limits:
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

    def _new_rotation(self, key: AnswerKey, limits: Limits, planned: Planned) -> Rotation:
        plan, watched = planned
        rotation = Rotation(plan, key, limits, watched)
        if plan.is_cacheable and watched:
            self._cache[key] = rotation
            self._cache_bytes += rotation.bytes_used
            for each in watched:
                each.keys.add(key)
        return rotation

    def _draw(self, rotation: Rotation) -> tuple[Sections, bool]:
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
            return self._watches.changes, self._select(name, labels, qtype, client)

        def invalidate_if_outdated(result: tuple[int, _Selected]) -> None:
            began, selected = result
            for watched in selected.watched if isinstance(selected, Planned) else ():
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
        is_too_stale = source.age_s > config.stale_s_max
        if kind is Kind.REVERSE:
            reverse = self._plan_reverse(lookup, qtype)
            return SERVFAIL if is_too_stale and isinstance(reverse, Planned) else reverse
        if is_too_stale and kind is not Kind.ADDRESS:
            return SERVFAIL
        soa = make_soa(config, lookup.zone, len(name), int(self._clock()))
        if qtype == TYPE_SOA and kind is not Kind.APEX and kind is not Kind.SERVERS:
            return Planned(plan_soa_below(soa))
        if lookup.datacenter and lookup.datacenter != self._own_datacenter and kind is not Kind.ADDRESS:
            return self.datacenters.plan_elsewhere(lookup, qtype, soa, client)
        if kind is Kind.VIRTUAL:
            if not source.is_ready:
                return SERVFAIL
            address = source.virtual(lookup.name)
            if not isinstance(address, bytes):
                return Wait(address)
            lookup = lookup._replace(name=address.hex())
            kind = Kind.ADDRESS if lookup.name else Kind.UNKNOWN
        if kind is Kind.ADDRESS:
            return Planned(plan_address(lookup, qtype, config, soa))
        if kind is Kind.EMPTY or kind is Kind.UNKNOWN:
            return Planned(plan_nothing(NOERROR if kind is Kind.EMPTY else NXDOMAIN, soa))
        if kind is Kind.NODE:
            nodes = self._watch_nodes()
            if not isinstance(nodes, Watched):
                return nodes
            node = source.nodes.get(lookup.name)
            has_below = node is None and source.nodes.has_below(lookup.name)
            return Planned(plan_node(node, qtype, config, soa, has_below=has_below), (nodes,))
        if kind is Kind.QUERY:
            return self._plan_query(lookup, qtype, soa, client)
        of_servers = kind is Kind.APEX or kind is Kind.SERVERS
        key = (Kind.SERVICE, SERVERS_SERVICE, source) if of_servers else (kind, lookup.name, source)
        watched = self._watches.watch(key)
        if isinstance(watched, Wait):
            return watched
        instances = self._watches.instances(key, watched)
        if kind is Kind.SERVERS and qtype not in (TYPE_SOA, TYPE_NS):
            return Planned(plan_servers(qtype, instances, config, soa))
        if of_servers:
            return Planned(plan_apex(lookup, qtype, instances, config, soa))
        if watched is None and not source.is_ready:
            return SERVFAIL
        return Planned(plan_service(lookup, qtype, instances, config, soa), (watched,) if watched is not None else ())

    def _plan_query(self, lookup: Lookup, qtype: int, soa: bytes, client: Subnet | None) -> Planned | Wait | int:
        queries = self._watches.watch((QUERIES, "", self._source))
        if not isinstance(queries, Watched):
            return queries or SERVFAIL
        query = cast(QueriesView, queries.view).find(lookup.name, client)
        if query is None:
            return Planned(plan_no_query(queries.view, lookup, soa))
        key = (Kind.CONNECT if query.is_connect else Kind.SERVICE, query.service, self._source)
        watched = self._watches.watch(key)
        if isinstance(watched, Wait):
            return watched
        if watched is None and not self._source.is_ready:
            return SERVFAIL
        plan = plan_query(query, lookup.zone, qtype, self._watches.instances(key, watched), self._config, soa)
        if plan.rcode == NXDOMAIN and query.has_failover:
            return self.datacenters.plan_failover(lookup, query, qtype, soa, queries)
        return Planned(plan, (queries, watched) if watched is not None else ())

    def _plan_reverse(self, lookup: Lookup, qtype: int) -> Planned | Wait | None:
        nodes = self._watch_nodes() if qtype in (TYPE_PTR, TYPE_ANY) else None
        if not isinstance(nodes, Watched):
            return nodes if isinstance(nodes, Wait) else None
        ip = bytes.fromhex(lookup.name)
        service = ""
        node = self._source.nodes.by_address(ip)
        if node is None:
            addresses = self._watches.watch((ADDRESSES, "", self._source))
            if isinstance(addresses, Wait):
                return addresses
            service = cast(AddressesView, addresses.view).service_at(ip) if addresses is not None else ""
        plan = plan_reverse(node, service, self._config) if node is not None or service else None
        return None if plan is None else Planned(plan)

    # -- aliases ------------------------------------------------------------------------------------------------

    def _resolve_aliases(
        self, query: Query, planned: Planned, known: Known | None, may_ask: bool
    ) -> Planned | Wait | AliasLookup:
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
            return Planned(AnswerPlan(records=records, lead=tuple(lead)))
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
        return AliasLookup(tuple(asks)) if asks else Planned(plan._replace(extras=tuple(extras), is_cacheable=False))

    def _follow(
        self, question: bytes, first: Step, qtype: int, known: Known | None, may_ask: bool
    ) -> AliasChain | Ask | Wait:
        return cast("AliasChain | Ask | Wait", follow(question, first, qtype, self._own, known, may_ask=may_ask))

    def _own(self, name: bytes, qtype: int) -> AliasChain | Wait | None:
        """Resolve a name in our own zones. Return None if it is outside them."""
        planned = self._plan(name, labels_of(name), qtype) if self._is_ours(name) else None
        if not isinstance(planned, Planned):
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

    def _watch_nodes(self) -> Watched | Wait | int:
        if not self._source.is_ready:
            return SERVFAIL
        if self._nodes is None:
            watched = self._nodes = Watched(self._source.nodes)
            watched.remove = watched.view.on_change(lambda: self._watches.changed(watched))
        return self._nodes if self._nodes.view.is_ready else Wait(self._nodes.view)

    def _invalidate(self, key: AnswerKey) -> None:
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

    def _add_to_fast_path(self, fast_path_key: bytes, query: Query, rotation: Rotation) -> None:
        is_small = len(rotation.plan.records) <= _SMALL_RECORDS_MAX and rotation.wanted <= ROTATIONS
        if fast_path_key in self.fast_path or not (is_small or len(rotation.made) == rotation.wanted):
            return
        size = ANSWER_BYTES + rotation.wanted * (rotation.size // len(rotation.made) + len(fast_path_key))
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

    def _replies(self, query: Query, rotation: Rotation) -> Iterator[bytes]:
        """Yield a reply for each order, beginning after the last one that was sent. Each is encoded on first use."""
        rcode = rotation.plan.rcode
        option = rotation.plan.edns_option
        made = rotation.made
        first = len(made)
        for n in range(first, first + rotation.wanted):
            sections, is_cut = self._draw(rotation) if len(made) <= n < rotation.wanted else made[n % len(made)]
            yield self._encode(query, rcode, sections, is_cut, False, option)

    def _leave_fast_path(self, rotation: Rotation) -> None:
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
