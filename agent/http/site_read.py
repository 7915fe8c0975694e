"""Reads from one of several datacenters, for requests that can do without it: `?dc=*` and failover of prepared queries.

A read never fails and waits only briefly. A datacenter whose link is down is skipped at once. One that falls silent
before the link is known to be down delays only the first requests, and is then skipped until it responds again.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass, replace
from weakref import WeakSet

from rostra.agent.cluster.cache import Results
from rostra.agent.cluster.interface import Barrier, Mode
from rostra.agent.cluster.row_set import RowSet
from rostra.agent.context import Agent
from rostra.agent.http.peer_reads import read_import_age_s
from rostra.agent.http.reads import ReadOptions, read_barrier
from rostra.agent.views.link_problem import link_problem, printable
from rostra.agent.views.peers import of_peer
from rostra.dns.datacenters import SILENT, UNREACHABLE
from rostra.dns.name import PEER
from rostra.server.state.protocols import Query
from rostra.wire.errors import NoLeader, RostraError

#: A datacenter has this long to respond, plus so many round trips of its link.
PATIENCE_S, ROUND_TRIPS = 1.0, 4
#: How long a silent datacenter is skipped at most, before a request waits for it again.
SILENT_S_MAX = 30.0
_NO_BARRIER = Barrier(index=0, known_leader=False, last_contact_ms=0)

_silent: WeakSet[Results] = WeakSet()


@dataclass(frozen=True, slots=True)
class SiteRead:
    """One datacenter's result. `rows` is None if it is missing, and `age_s` is not 0 if they are the last known ones.

    `problem` says why the rows are missing or old. `is_hit` is true if the agent's watch answered a `?cached` read.
    """

    datacenter: str
    rows: RowSet[object] | None = None
    barrier: Barrier = _NO_BARRIER
    age_s: float = 0.0
    problem: str = ""
    error: RostraError | None = None
    is_hit: bool = False

    @property
    def is_current(self) -> bool:
        return self.rows is not None and not self.age_s


async def read_site(home: Agent, name: str, query: Query[object], options: ReadOptions, token: str) -> SiteRead:
    """Run `query` in the datacenter `name`. Last known rows are returned only for `?stale` and `?cached`.

    A name with the suffix `PEER` reads this site's copy of what that peer exports, however old it is.
    """
    if name.endswith(PEER):
        return await _read_peer(home, name, query, options, token)
    results = results_of(home, name)
    if results is None:
        return SiteRead(name, problem="it is not linked")
    problem = link_problem(home.datacenters, name)
    may_be_old = options.cached or options.mode == "stale"
    if problem and not may_be_old:
        return SiteRead(name, problem=problem)
    link = home.datacenters.links().get(name)
    try:
        async with asyncio.timeout(PATIENCE_S + (ROUND_TRIPS * link.rtt_us / 1e6 if link else 0.0)):
            found = await _read(home, SiteRead(name), results, query, options, token)
    except TimeoutError:
        found = SiteRead(name, problem=SILENT)
        if results not in _silent:
            _silent.add(results)
            results.tasks.start("await a datacenter", _await_response(home, name, results, options.mode))
    except RostraError as e:
        found = SiteRead(name, problem=printable(e.message), error=e)
    return found if found.is_current else replace(found, problem=problem or found.problem or UNREACHABLE)


async def _read_peer(home: Agent, name: str, query: Query[object], options: ReadOptions, token: str) -> SiteRead:
    peer = name.removesuffix(PEER)
    if (imported := of_peer(query, peer)) is None:
        return SiteRead(name, problem="peers export no such data")
    try:
        found = await _read(home, SiteRead(name), home.results, imported, options, token)
        age_s = await read_import_age_s(home, peer, options.mode, is_cached=options.cached)
    except RostraError as e:
        return SiteRead(name, problem=printable(e.message), error=e)
    found = replace(found, age_s=age_s or found.age_s)
    return found if found.is_current else replace(found, problem=link_problem(home.datacenters, peer) or UNREACHABLE)


def results_of(home: Agent, name: str) -> Results | None:
    """Return the result cache of this or a linked datacenter, or None if there is no such link."""
    if name == home.datacenter:
        return home.results
    site = home.datacenters.known_site(name)
    return site.results if site is not None else None


async def _read(
    home: Agent, empty: SiteRead, results: Results, query: Query[object], options: ReadOptions, token: str
) -> SiteRead:
    if options.cached:
        live = await results.cached(query, token=token, has_acls=home.config.acl_enabled)
        if live is not None:
            return replace(empty, rows=live, barrier=results.last_barrier, age_s=live.age_s, is_hit=True)
    if results in _silent:
        return replace(empty, problem=SILENT)
    entry, barrier = await results.fetch_with_barrier(query, mode=options.mode_for(results), token=token)
    return replace(empty, rows=entry, barrier=barrier, age_s=barrier.age_s or 0.0)


async def _await_response(home: Agent, name: str, results: Results, mode: Mode) -> None:
    """Keep a datacenter marked as silent until it answers a small read. A slow, large result thus has no effect."""
    try:
        with suppress(RostraError, TimeoutError):
            async with asyncio.timeout(SILENT_S_MAX):
                agent = await home.in_datacenter(name)
                while not link_problem(home.datacenters, name):
                    with suppress(NoLeader):
                        await read_barrier(agent, mode)
                        return
                    await asyncio.sleep(0.25)
    finally:
        _silent.discard(results)


def condition_headers(reads: list[SiteRead]) -> dict[str, str]:
    """Return the headers that name the missing and the last known datacenters, as dictionaries of RFC 8941."""
    missing = [f"{one.datacenter}={_quoted(one.problem)}" for one in reads if one.rows is None]
    old = [
        f"{one.datacenter}={int(one.age_s)};reason={_quoted(one.problem)}"
        for one in reads
        if one.rows is not None and one.age_s
    ]
    found = {"X-Rostra-Missing-Datacenters": missing, "X-Rostra-Stale-Datacenters": old}
    return {name: _joined(members) for name, members in found.items() if members}


def _quoted(text: str) -> str:
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def _joined(members: list[str]) -> str:
    """Join the members of a header. If it would be too long for common proxies, leave out the reasons."""
    whole = ", ".join(members)
    return whole if len(whole) <= 2048 else ", ".join(one.partition('"')[0] + '""' for one in members)
