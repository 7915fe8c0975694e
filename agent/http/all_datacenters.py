"""`?dc=*`: one response with the results of all datacenters, nearest first.

`X-Consul-Index` is computed only from the datacenters' own indexes and conditions, so it is the same at every agent of
a site. Its high bits are the sum of those indexes, and its low bits are a hash. It decreases when a datacenter goes
missing, so a blocking query waits while the index *equals* the given one.
"""

from __future__ import annotations

import asyncio
import random
import zlib
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import NamedTuple

from rostra.agent.cluster.interface import Key, Row
from rostra.agent.cluster.live import Live
from rostra.agent.cluster.row_set import Rendering
from rostra.agent.context import Agent
from rostra.agent.http.explain import about_site, about_sites
from rostra.agent.http.reads import (
    CONSISTENCY,
    ReadOptions,
    acl_filtered_header,
    anonymous,
    as_asked,
    consistency_headers,
    read_options,
)
from rostra.agent.http.routing import JSON_TYPE, Request, Response, dump_json
from rostra.agent.http.site_read import SiteRead, condition_headers, read_site, results_of
from rostra.agent.views.near import OF_NODES, apart, nearest_first, nearness, pieces_in
from rostra.agent.views.translate import translated
from rostra.server.state.protocols import Query
from rostra.wire.errors import BadRequest, NoLeader

_HASH_BITS = 16
#: How often a blocking query looks whether a datacenter has become reachable or unreachable.
CHECK_EVERY_S = 1.0


class _Part(NamedTuple):
    """One datacenter's share of the response. `body` is empty and `site_index` is 0 if it is missing."""

    read: SiteRead
    body: bytes = b""
    site_index: int = 0

    @property
    def shown(self) -> tuple[str, bool, bytes]:
        """Everything whose change ends a blocking query."""
        return self.read.datacenter, self.read.is_current, self.body


def join_arrays(bodies: Sequence[bytes]) -> bytes:
    return b"[" + b",".join(body[1:-1] for body in bodies if len(body) > 2) + b"]"


async def answer_all(
    request: Request,
    agent: Agent,
    query: Query[object],
    view: Rendering,
    merge: Callable[[Sequence[bytes]], bytes] = join_arrays,
) -> Response:
    """Run `query` in every datacenter, render each result with `view`, and respond with what `merge` makes of them.

    If no datacenter has a result, this datacenter's error is raised.
    """
    refuse_with_all(request, "merge-central-config", "peer")
    options = read_options(request, agent)
    if not agent.datacenters.is_ready:
        await agent.datacenters.refresh()
        if not agent.datacenters.is_ready:
            raise NoLeader
    reader = _Reader(request, agent, query, view, options)
    parts = await reader.read_all()
    if options.index == _index_of(parts):
        parts = await reader.wait_for_change(parts)
    reads = [part.read for part in parts]
    present = [read for read in reads if read.rows is not None]
    body = merge([await reader.nearest_first(part) for part in parts if part.body])
    if reader.is_explained:
        sites = [
            about_site(agent, one.datacenter, one.age_s, one.problem, is_missing=one.rows is None) for one in reads
        ]
        source = about_sites(CONSISTENCY[options.mode] if not options.cached else "cached", sites)
        body = b'{"Source":%s,"Candidates":%s}' % (dump_json(source), body)
    headers = {
        "Content-Type": JSON_TYPE,
        "X-Rostra-Datacenters": ", ".join(read.datacenter for read in present),
        **consistency_headers(options.mode, _index_of(parts), present[0].barrier),
        **condition_headers(reads),
        **acl_filtered_header(request, any(read.rows is not None and read.rows.hides for read in reads)),
        **anonymous(request, agent),
    }
    if options.cached:
        headers["X-Cache"] = "HIT" if all(read.is_hit for read in present) else "MISS"
        headers["Age"] = str(int(max(read.age_s for read in present)))
    return Response(200, body, headers)


def refuse_with_all(request: Request, *names: str) -> None:
    """Raise BadRequest if the request has one of these parameters."""
    for name in names:
        if request.query.has(name):
            raise BadRequest(f"?{name} cannot be combined with ?dc=* on this route: name one datacenter")


def _index_of(parts: Sequence[_Part]) -> int:
    conditions = sorted((part.read.datacenter, part.read.is_current, part.site_index) for part in parts)
    total = sum(part.site_index for part in parts) % (1 << 63 - _HASH_BITS)
    return total << _HASH_BITS | zlib.crc32(repr(conditions).encode()) % (1 << _HASH_BITS)


class _Reader:
    """Reads and renders the parts of one request."""

    def __init__(
        self, request: Request, agent: Agent, query: Query[object], view: Rendering, options: ReadOptions
    ) -> None:
        self._agent, self._query, self._options, self._token = agent, query, options, request.token
        self._view, self.is_explained = as_asked(request, view)
        self._remote_view = self._view
        if agent.config.translate_wan_addrs and not self.is_explained:
            self._remote_view = translated(query, view, self._view)
        self._near = request.query.get("near") if type(query) in OF_NODES else ""

    def _names(self) -> list[str]:
        return [self._agent.datacenter, *self._agent.datacenters.names()]

    async def read_all(self) -> list[_Part]:
        agent, query, options, token = self._agent, self._query, self._options, self._token
        reads = await asyncio.gather(*(read_site(agent, name, query, options, token) for name in self._names()))
        if all(read.rows is None for read in reads):
            if reads[0].error is not None:
                raise reads[0].error
            entry, barrier = await agent.results.fetch_with_barrier(query, mode=options.mode, token=token)
            reads[0] = SiteRead(agent.datacenter, entry, barrier)
        return [await self._render(read) for read in reads]

    async def _render(self, read: SiteRead) -> _Part:
        if read.rows is None:
            return _Part(read)
        is_local = read.datacenter == self._agent.datacenter
        view = self._view if is_local else self._remote_view
        if self.is_explained:
            view = _naming(view, read.datacenter)
        rendered, index = await read.rows.render(apart(view) if is_local and self._near else view)
        return _Part(read, rendered.body or b"[]", index)

    async def nearest_first(self, part: _Part) -> bytes:
        """Return a part's body. `?near` sorts only this datacenter's, since coordinates differ between datacenters."""
        agent = self._agent
        if not self._near or part.read.datacenter != agent.datacenter or part.body == b"[]":
            return part.body
        order = await nearness(agent.results, self._near, own=agent.node_name, token=self._token)
        return self._view.join(await nearest_first(pieces_in(part.body), order))

    async def wait_for_change(self, parts: list[_Part]) -> list[_Part]:
        """Return the parts as soon as a body or a datacenter's condition differs from `parts`, or at the timeout.

        Changed rows come from the shared watches. The datacenters are read again only if a condition may have changed.
        """
        loop, wait_s = asyncio.get_running_loop(), self._options.wait_s
        deadline = loop.time() + wait_s + random.random() * wait_s / 16  # noqa: S311 - spreads clients, guards nothing
        before = {part.shown for part in parts}
        changed = asyncio.Event()
        with ExitStack() as removers:
            removers.callback(self._agent.datacenters.on_change(changed.set))
            sites = {part.read.datacenter: results_of(self._agent, part.read.datacenter) for part in parts}
            lives = {name: one.live(self._query, token=self._token) if one else None for name, one in sites.items()}
            for live in filter(None, lives.values()):
                removers.callback(live.on_change(changed.set))
            read_at = loop.time()
            while loop.time() < deadline:
                changed.clear()
                is_doubted = loop.time() - read_at >= CHECK_EVERY_S and any(
                    _disagrees(lives[part.read.datacenter], part.read) for part in parts
                )
                is_relinked = sites != {name: results_of(self._agent, name) for name in self._names()}
                if is_doubted or is_relinked:
                    parts, read_at = await self.read_all(), loop.time()
                else:
                    parts = [await self._follow(part, lives[part.read.datacenter]) for part in parts]
                if is_relinked or {part.shown for part in parts} != before:
                    return parts
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(min(deadline, loop.time() + CHECK_EVERY_S)):
                        await changed.wait()
        return await self.read_all()

    async def _follow(self, part: _Part, live: Live[object] | None) -> _Part:
        """Return the part with the rows of its watch, unless that is behind or unusable."""
        if live is None or not (part.read.is_current and live.is_current):
            return part
        if live.index < part.site_index and not live.epoch:
            return part
        return await self._render(replace(part.read, rows=live))


def _disagrees(live: Live[object] | None, read: SiteRead) -> bool:
    """Return whether a datacenter's watch suggests another condition than its last read found."""
    return live is None or live.is_current != read.is_current


def _naming(view: Rendering, datacenter: str) -> Rendering:
    """Return a copy of an `?explain` rendering that adds the datacenter to each candidate."""
    head = b'{"Datacenter":' + dump_json(datacenter) + b","

    def encode(key: Key, row: Row) -> bytes:
        told = view.encode(key, row)
        return told and head + told[1:]

    return Rendering(None, (view.key, datacenter), encode, view.join)
