"""Report canary stats to the leader: counts of this host's requests to each subset of a service with a splitter.

The counts come from the caller's Envoy, so the failures include requests that never reached an instance, and attempts
that were retried. Denied requests are counted separately. These are all requests of a caller that the intentions deny,
and the *forbidden* requests of other callers: those that get the status 403 or the gRPC status PERMISSION_DENIED.
"""

import asyncio
import json
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from rostra.acl.intention import HERE, Origin, decide
from rostra.acl.permission import HttpIntention
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.interface import Servers
from rostra.agent.proxies.envoy.admin import ask_admin
from rostra.agent.proxies.envoy.instances import Envoys
from rostra.mesh.flows import GRPC_FAILURES
from rostra.mesh.rollout import BOUNDS_MS, CAUSES
from rostra.server.state.engine.rows import IntentionRow, read_row
from rostra.server.state.mesh.intention import IntentionsFor, IntentionsOfCaller
from rostra.wire.errors import BadRequest, Denied, RostraError
from rostra.wire.methods.mesh import CANARY_REPORT

EVERY_S = 1.0
ROWS_MAX = 256
#: A destination may learn of an allow later than the caller's agent, so a caller stays denied for this many rounds.
_DENIED_ROUNDS = 3
#: The gRPC statuses here are the server errors, and 7, with which Envoy denies a request.
_COUNTERS = (
    r"(?:retry\.)?upstream_rq_(?:completed|5xx|403|50[0234])|upstream_rq_time|upstream_cx_none_healthy"
    rf"|upstream_rq_retry|upstream_cx_connect_fail|grpc\.(?:{'|'.join(map(str, GRPC_FAILURES))}|7)"
)
_COUNTER = re.compile(
    r"^cluster\.(?:[^.]+~)?([^.~]+)\.([^~]+)\.default\.([^.]+)\.internal\.[^.]+\.consul\.(?:source~([^.]+)\.)?"
    rf"({_COUNTERS})$"
)
#: Keyed by the last part of a counter's name, or by the upper bound of a latency bucket.
_Counts = Counter[str | float]


class Datacenter(Protocol):
    """What this module needs of the agent, for its own datacenter or a linked one."""

    @property
    def datacenter(self) -> str: ...
    @property
    def servers(self) -> Servers: ...
    @property
    def results(self) -> Results: ...
    async def intentions_default_allow(self) -> bool: ...
    async def in_datacenter(self, name: str) -> Datacenter: ...


class _Leg(NamedTuple):
    """The requests of one calling service to one subset of one datacenter, in one Envoy."""

    envoy: str
    service: str
    subset: str
    source: str
    datacenter: str

    @property
    def stat_key(self) -> tuple[str, str, str, str]:
        """The key of these requests in the result of `parse_stats`.

        Only an Envoy that several sidecars share has the source service in its stat names: see `Own.stat`.
        """
        return self.service, self.subset, self.datacenter, re.sub(r"[^\w-]", "_", self.source)


@dataclass
class CanaryCounter:
    """The request counts from one caller to one subset, accumulated since this agent began to track that pair."""

    last: _Counts | None = None
    total: _Counts = field(default_factory=Counter)
    denied_rounds: int = 0

    def take(self, now: _Counts, is_denied: bool) -> None:
        """Add the increase of Envoy's counters since the previous call to the totals. `now` has their current values.

        `is_denied` is true if the intentions deny all requests of this caller.
        """
        last = now if self.last is None else self.last
        self.last = now
        rise = now if now["completed"] < last["completed"] else now - last  # a restart resets the counters
        self.denied_rounds = _DENIED_ROUNDS if is_denied else max(0, self.denied_rounds - 1)
        if self.denied_rounds:
            # A request that the proxy gives up after its one repeat has no status here, but counts two retries.
            self.total["denied"] += max(0, rise["completed"] - rise["retried"]) or (rise["retry"] + 1) // 2
            return
        unhealthy = min(rise["503"], rise["healthy"])
        unreached = min(rise["503"] - unhealthy, rise["fail"])
        causes = rise["500"], rise["502"], rise["503"] - unhealthy - unreached, rise["504"], unhealthy, unreached
        self.total.update(dict(zip(CAUSES, (*causes, rise["grpc"]), strict=True)))
        self.total.update({bound: rise[bound] for bound in BOUNDS_MS})
        self.total.update(requests=max(0, rise["completed"] - rise["403"]), denied=rise["403"])
        self.total.update(failures=rise["5xx"] + rise["grpc"], forbidden=rise["403"])


async def report_canary_stats(envoys: Envoys, home: Datacenter) -> None:
    """Read the Envoys' request counters and report them to the leader every `EVERY_S` seconds, until cancelled."""
    await envoys.is_in_use.wait()
    tallies: dict[_Leg, CanaryCounter] = {}
    while True:
        await asyncio.sleep(EVERY_S)
        tokens = dict(_legs(envoys))
        tallies = {leg: tallies.get(leg) or CanaryCounter() for leg in sorted(tokens)}
        for name in sorted({leg.envoy for leg in tallies}):
            with suppress(RostraError):
                how = {"format": "json", "usedonly": "", "histogram_buckets": "cumulative", "filter": _COUNTER.pattern}
                found = await asyncio.to_thread(parse_stats, await ask_admin(envoys.directory / name, "stats", **how))
                legs = [leg for leg in tallies if leg.envoy == name]
                # Read intentions after the counters, so that a deny is known before its failures are counted.
                pairs = {(leg.source, leg.service, leg.datacenter): tokens[leg] for leg in legs}
                decisions = await asyncio.gather(*(_is_denied_at(home, *pair, token) for pair, token in pairs.items()))
                denied = dict(zip(pairs, decisions))
                for leg in legs:
                    key = leg.stat_key if envoys.is_shared(name) else (leg.service, leg.subset, leg.datacenter, "")
                    tallies[leg].take(found.get(key, Counter()), denied[leg.source, leg.service, leg.datacenter])
        with suppress(RostraError):  # `rostra traffic` reports missing counts
            if tallies:
                await home.servers.call(CANARY_REPORT, {"rows": _rows(tallies)[:ROWS_MAX]})


def parse_stats(page: bytes) -> dict[tuple[str, ...], _Counts]:
    """Parse Envoy's JSON stats into counters by service, subset, datacenter and source."""
    found: dict[tuple[str, ...], _Counts] = {}
    for stat in (each for one in json.loads(page)["stats"] for each in one.get("histograms", (one,))):
        if match := _COUNTER.match(stat["name"]):
            counts = found.setdefault((match[2].lower(), match[1], match[3], match[4] or ""), Counter())
            name = match[5]
            if name == "grpc.7":
                kind = "403"
            elif name.startswith("grpc"):
                kind = "grpc"
            else:
                kind = name.rpartition("_")[2]
            counts[kind] += stat.get("value", 0)
            if name == "retry.upstream_rq_completed":
                counts["retried"] += stat["value"]
            for bucket in stat.get("buckets", ()):
                counts[bucket["upper_bound"]] += bucket["cumulative"]
    return found


def _rows(tallies: dict[_Leg, CanaryCounter]) -> list[tuple[str, str, str, list[int]]]:
    """Return the report's rows: totals and forbidden requests by subset and Envoy, then failures and denials by caller.

    The kinds of rows differ in their number of counters.
    """
    sums: dict[tuple[str, str, str], _Counts] = {}
    callers: dict[tuple[str, str, str], _Counts] = {}
    for leg, tally in tallies.items():
        total = tally.total
        sums.setdefault((leg.service, leg.subset, leg.envoy), Counter()).update(total)
        if total["failures"] or total["denied"]:
            callers.setdefault((leg.service, leg.subset, f"{leg.envoy}/{leg.source}"[:255]), Counter()).update(total)
    of_callers = [(*key, [total[name] for name in ("denied", "failures", *CAUSES)]) for key, total in callers.items()]
    forbidden = [(*key, [total["forbidden"]]) for key, total in sums.items() if total["forbidden"]]
    names: tuple[str | float, ...] = ("requests", "failures", *BOUNDS_MS)
    return [*((*key, [total[name] for name in names]) for key, total in sums.items()), *forbidden, *of_callers]


async def _is_denied_at(home: Datacenter, source: str, destination: str, datacenter: str, token: str) -> bool:
    """Return whether the intentions of `datacenter` deny all requests from the local `source` to `destination`.

    The destination then refuses the TLS handshake, which the source's Envoy counts as a 503 instead of a 403. If the
    servers do not answer, the failures count, which errs on the side of a rollback.
    """
    if datacenter == home.datacenter:
        with suppress(Denied, BadRequest):  # a server of level 11 lacks `IntentionsOfCaller`
            return await _is_denied(home, HERE, source, destination, token)
        return False
    with suppress(RostraError, TimeoutError):
        async with asyncio.timeout(EVERY_S):
            site = await home.in_datacenter(datacenter)
            if site.servers.connected:
                return await _is_denied(site, Origin(home.datacenter), source, destination, token)
    return False


async def _is_denied(site: Datacenter, origin: Origin, source: str, destination: str, token: str) -> bool:
    try:
        entry = await site.results.fetch(IntentionsFor(destination, source, bool(origin.site)), token=token)
    except Denied:
        entry = await site.results.fetch(IntentionsOfCaller(destination, source, bool(origin.site)), token=token)
    rules = []
    for key, row in entry.rows.items():
        one = read_row(IntentionRow, row)
        peer = key[2] if isinstance(key, tuple) and len(key) > 2 else ""
        rules.append(HttpIntention(one.source, one.destination, one.action, one.permissions, one.jwt, peer))
    allows_by_default = await site.intentions_default_allow()
    decision = decide(source, destination, rules, allows_by_default, origin)
    if isinstance(winner := decision.winner, HttpIntention) and (winner.permissions or winner.jwt):
        actions = {permission["Action"] for permission in winner.permissions}
        return actions == {"deny"} and not allows_by_default
    return not decision.allowed


def _legs(envoys: Envoys) -> Iterator[tuple[_Leg, str]]:
    """Yield each pair of caller and subset behind a splitter, with the token of the caller's proxy."""
    for proxy_id, fed in [pair for feed in envoys.feeds for pair in feed.proxies.items()]:
        name = envoys.name_of(proxy_id)
        if fed.view is None or not name:
            continue
        for outbound in fed.view.traffic.outbound:
            if any("Splits" in node for node in outbound.chain["Nodes"].values()):
                for target in (one for one in outbound.chain["Targets"].values() if "ServiceSubset" in one):
                    snapshot = fed.view.snapshot
                    datacenter = target.get("Datacenter") or snapshot.datacenter
                    leg = _Leg(name, target["Service"].lower(), target["ServiceSubset"], snapshot.service, datacenter)
                    yield leg, fed.followed.token
