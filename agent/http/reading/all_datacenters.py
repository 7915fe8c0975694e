"""`?dc=*`: one response with the results of all datacenters, nearest first.

`X-Consul-Index` is computed only from the datacenters' own indexes and conditions, so it is the same at every agent of
a site. Its high bits are the sum of those indexes, and its low bits are a hash. It decreases when a datacenter goes
missing, so a blocking query waits while the index *equals* the given one.
"""

import asyncio
import zlib
from collections.abc import Awaitable, Callable, Sequence

from rostra.agent.cluster.caching.row_set import Rendering
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.http.reading.explain import about_site, about_sites
from rostra.agent.http.reading.read_headers import CONSISTENCY
from rostra.agent.http.reading.reads import Reads
from rostra.agent.http.reading.site_read import SiteRead, condition_headers, read_site
from rostra.agent.http.routing import JSON_TYPE, Request, Response, dump_json
from rostra.agent.views.api_json import as_array
from rostra.agent.views.near import apart
from rostra.server.state.engine.protocols import Query
from rostra.wire.errors import BadRequest, NoLeader

_HASH_BITS = 16


async def join_arrays(bodies: Sequence[bytes]) -> bytes:
    return await as_array([body[1:-1] for body in bodies if len(body) > 2])


async def answer_all(
    reads: Reads,
    query: Query[object],
    view: Rendering,
    merge: Callable[[Sequence[bytes]], Awaitable[bytes]] = join_arrays,
) -> Response:
    """Run `query` in every datacenter, render each result with `view`, and respond with what `merge` makes of them.

    If no datacenter has a result, this datacenter's error is raised.
    """
    refuse_with_all(reads.request, "merge-central-config", "peer")
    sites = await _read_all(reads, query)
    bodies = [await _render(reads, site, query, view) for site in sites]
    reads.own_index = _index_of(sites)
    reads.content = {(site.datacenter, site.is_current, body) for site, body in zip(sites, bodies, strict=True)}
    body = await merge([body for body in bodies if body])
    if reads.request.query.flag("explain"):
        about = [
            about_site(reads.agent, site.datacenter, site.age_s, site.problem, is_missing=site.result is None)
            for site in sites
        ]
        source = about_sites("cached" if reads.options.cached else CONSISTENCY[reads.options.mode], about)
        body = b'{"Source":%s,"Candidates":%s}' % (dump_json(source), body)
    present = ", ".join(site.datacenter for site in sites if site.result is not None)
    headers = {"Content-Type": JSON_TYPE, "X-Rostra-Datacenters": present, **condition_headers(sites)}
    if reads.options.cached:
        headers["Age"] = str(int(max(site.age_s for site in sites)))
    return Response(200, body, headers)


def refuse_with_all(request: Request, *names: str) -> None:
    """Raise BadRequest if the request has one of these parameters."""
    for name in names:
        if request.query.has(name):
            raise BadRequest(f"?{name} cannot be combined with ?dc=* on this route: name one datacenter")


async def _read_all(reads: Reads, query: Query[object]) -> list[SiteRead]:
    agent = reads.agent
    if not agent.datacenters.is_ready:
        await agent.datacenters.refresh()
        if not agent.datacenters.is_ready:
            raise NoLeader
    names = agent.datacenter, *agent.datacenters.names()
    sites = await asyncio.gather(*(read_site(reads, name, query) for name in names))
    if not reads.results:
        await reads.rows(query)
        sites[0] = SiteRead(agent.datacenter, reads.source, reads.results[0])
    return sites


async def _render(reads: Reads, site: SiteRead, query: Query[object], view: Rendering) -> bytes:
    """Return a datacenter's part of the body. `?near` sorts only the local part: each site has its own coordinates."""
    if site.source is None or site.result is None:
        return b""
    view, is_explained = reads.narrow(site.source, query, view)
    if is_explained:
        view = _naming(view, site.datacenter)
    is_sorted = reads.request.query.get("near") and site.datacenter == reads.agent.datacenter
    rendered, site.result.index = await site.result.rows.render(apart(view) if is_sorted else view)
    return await reads.nearest_first(view, rendered.body) if is_sorted else rendered.body


def _index_of(sites: Sequence[SiteRead]) -> int:
    conditions = sorted((site.datacenter, site.is_current, site.result.index if site.result else 0) for site in sites)
    total = sum(index for _, _, index in conditions) % (1 << 63 - _HASH_BITS)
    return total << _HASH_BITS | zlib.crc32(repr(conditions).encode()) % (1 << _HASH_BITS)


def _naming(view: Rendering, datacenter: str) -> Rendering:
    """Return a copy of an `?explain` rendering that adds the datacenter to each candidate."""
    head = b'{"Datacenter":' + dump_json(datacenter) + b","

    def encode(key: Key, row: Row) -> bytes:
        told = view.encode(key, row)
        return told and head + told[1:]

    return Rendering(None, (view.key, datacenter), encode, view.join)
