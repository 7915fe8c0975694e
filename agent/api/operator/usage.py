"""`/v1/operator/usage`: counts of nodes, services and instances, in the format of Consul 1.14 and later."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from rostra.agent.cluster.caching.row_set import RowSet
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import operator_read
from rostra.agent.http.parameters import read_parameters
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.server.state.discovery.catalog import (
    BILLABLE,
    MESH_CATEGORIES,
    CatalogCounts,
    CountsRow,
    Nodes,
    Services,
    categories_of,
)
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import ServiceRow, read_row

_Read = Callable[[Query[object]], Awaitable[RowSet[Any]]]


async def usage(request: Request, agent: Agent) -> Response:
    """Counts the nodes, services and instances. `?global` fails if any datacenter is unreachable.

    Beyond Consul: Consul has this endpoint only since 1.14.
    """
    counts = {agent.datacenter: await _usage(request, request.reads.rows)}
    if request.query.flag("global"):
        others = [name for name in (agent.home.datacenter, *agent.datacenters.names()) if name not in counts]
        counts |= zip(others, await asyncio.gather(*(_count_in(request, agent, name) for name in others)))
    shown = {
        "Usage": counts,
        "Index": request.reads.index,
        "LastContact": request.reads.barrier.last_contact_ms,
        "KnownLeader": request.reads.barrier.known_leader,
    }
    return json_response(shown)


async def _count_in(request: Request, agent: Agent, datacenter: str) -> dict[str, object]:
    """Count in another datacenter. Its indexes are unrelated to the response's, so these reads are not tracked."""
    results = (await agent.in_datacenter(datacenter)).results
    return await _usage(request, partial(results.fetch, mode=request.reads.options.mode, token=request.token))


async def _usage(request: Request, read: _Read) -> dict[str, object]:
    row = None
    if CatalogCounts().sees_all(request.can):
        row = (await read(CatalogCounts())).rows.get("")
    counts = read_row(CountsRow, row) if row else await _count_visible(read)
    return {
        "Services": counts.services,
        "ServiceInstances": counts.instances,
        "ConnectServiceInstances": {kind: counts.by_category.get(kind, 0) for kind in MESH_CATEGORIES},
        "BillableServiceInstances": counts.by_category.get(BILLABLE, 0),
        "Nodes": counts.nodes,
    }


async def _count_visible(read: _Read) -> CountsRow:
    nodes, services = await asyncio.gather(read(Nodes()), read(Services()))
    names: set[str] = set()
    by_category: Counter[str] = Counter()
    async for _, row in services:
        service = read_row(ServiceRow, row)
        names.add(service.name.lower())
        by_category.update(categories_of(service))
    return CountsRow(len(nodes.rows), len(names), len(services.rows), by_category)


ROUTES = (Route("GET", "/v1/operator/usage", usage, operator_read, query=read_parameters("global")),)
