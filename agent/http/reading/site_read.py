"""Reads from one of several datacenters, for requests that can do without it: `?dc=*` and failover of prepared queries.

A read never fails and waits only briefly. A datacenter whose link is down is skipped at once. One that falls silent
before the link is known to be down delays only the first requests, and is then skipped until it responds again.
"""

import asyncio
from contextlib import suppress
from weakref import WeakSet

from msgspec import Struct

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.interface import Mode
from rostra.agent.http.reading.reads import Reads
from rostra.agent.http.reading.sources import Dependency, Peer, Result, Source, source_named
from rostra.agent.views.link_problem import link_problem, printable
from rostra.dns.datacenters import SILENT, UNREACHABLE
from rostra.dns.name import PEER
from rostra.server.state.engine.protocols import Query
from rostra.wire.errors import NoLeader, RostraError

#: A datacenter has this long to respond, plus so many round trips of its link.
PATIENCE_S = 1.0
ROUND_TRIPS = 4
#: How long a silent datacenter is skipped at most, before a request waits for it again.
SILENT_S_MAX = 30.0

_silent: WeakSet[Results] = WeakSet()


class SiteRead(Struct, frozen=True):
    """One datacenter's result, or None if it is missing. `problem` says why it is missing or old."""

    datacenter: str
    source: Source | None = None
    result: Result | None = None
    problem: str = ""

    @property
    def age_s(self) -> float:
        return self.result.age_s if self.result is not None else 0.0

    @property
    def is_current(self) -> bool:
        return self.result is not None and not self.result.age_s


async def read_site(reads: Reads, name: str, query: Query[object]) -> SiteRead:
    """Run `query` in the site `name` (see `source_named`). Only `?stale` and `?cached` get last known rows."""
    source = source_named(reads.agent.home, name)
    if source is None:
        return SiteRead(name, problem="it is not linked")
    read = reads.begin_read(source, source.adapt(query), "optional")
    reads.dependencies.append(read)
    if not await reads.reuse_earlier(read):
        await _read(reads, read)
    return SiteRead(name, source, read.result, read.problem)


async def _read(reads: Reads, read: Dependency) -> None:
    """Set the result or the problem of `read`, or both."""
    source = read.source
    problem = link_problem(source.agent.datacenters, source.name.removesuffix(PEER))
    may_be_old = reads.options.cached or reads.options.mode == "stale" or isinstance(source, Peer)
    try:
        if may_be_old or not problem:
            read.result = await _unless_silent(reads, read)
    except RostraError as e:
        problem = problem or printable(e.message)
    if read.result is None:
        read.problem = problem or SILENT
    elif read.result.age_s:
        read.problem = problem or UNREACHABLE


async def _unless_silent(reads: Reads, read: Dependency) -> Result | None:
    source = read.source
    link = source.agent.datacenters.links().get(source.name)
    try:
        async with asyncio.timeout(PATIENCE_S + (ROUND_TRIPS * link.rtt_us / 1e6 if link else 0.0)):
            watch = await reads.choose_watch(read)
            if watch is not None or source.results not in _silent:
                return await source.read(read.query, reads.request.token, reads.options, watch)
    except TimeoutError:
        if source.results not in _silent:
            _silent.add(source.results)
            source.results.tasks.start("await a datacenter", _await_response(source, reads.options.mode))
    return None


async def _await_response(source: Source, mode: Mode) -> None:
    """Keep a datacenter marked as silent until it answers a small read. A slow, large result thus has no effect."""
    try:
        with suppress(RostraError, TimeoutError):
            async with asyncio.timeout(SILENT_S_MAX):
                while not link_problem(source.agent.datacenters, source.name):
                    with suppress(NoLeader):
                        await source.barrier(mode)
                        return
                    await asyncio.sleep(0.25)
    finally:
        _silent.discard(source.results)


def condition_headers(reads: list[SiteRead]) -> dict[str, str]:
    """Return the headers that name the missing and the last known datacenters, as dictionaries of RFC 8941."""
    missing = [f"{one.datacenter}={_quoted(one.problem)}" for one in reads if one.result is None]
    old = [f"{one.datacenter}={int(one.age_s)};reason={_quoted(one.problem)}" for one in reads if one.age_s]
    found = {"X-Rostra-Missing-Datacenters": missing, "X-Rostra-Stale-Datacenters": old}
    return {name: _joined(members) for name, members in found.items() if members}


def _quoted(text: str) -> str:
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def _joined(members: list[str]) -> str:
    """Join the members of a header. If it would be too long for common proxies, leave out the reasons."""
    whole = ", ".join(members)
    return whole if len(whole) <= 2048 else ", ".join(one.partition('"')[0] + '""' for one in members)
