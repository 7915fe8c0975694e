"""`?merge-central-config`: merges proxy-defaults and service-defaults into the proxy registrations in a response."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from rostra.agent.api.ui import in_turns, read_lists
from rostra.agent.cluster.interface import Key, Mode, Row
from rostra.agent.cluster.row_set import Rendering
from rostra.agent.context import Agent
from rostra.agent.definitions.proxy_kinds import PROXIES, SIDECAR
from rostra.agent.http.reads import answer, read_options
from rostra.agent.http.routing import Request, Response
from rostra.agent.proxycfg.upstreams import entries_in, upstreams_of
from rostra.agent.registration.proxy_choice import settings_of
from rostra.agent.views.api_json import WHOLE_KEY
from rostra.mesh.entries import GLOBAL, EntryKey, Find
from rostra.mesh.fields import Json
from rostra.mesh.merge import merged
from rostra.server.state.catalog import NodeServices
from rostra.server.state.config_entry import ChainEntries, ConfigEntries
from rostra.server.state.protocols import Query
from rostra.server.state.rows import ServiceRow, read_row
from rostra.wire.errors import Denied


async def answer_services(
    request: Request, agent: Agent, query: Query[object], view: Rendering, *, cacheable: bool
) -> Response:
    """Respond to a query for service instances as `reads.answer` does, with support for `?merge-central-config`.

    With that parameter, proxy-defaults and service-defaults are merged into each proxy, and a blocking query also
    returns when one of these configuration entries changes. Entries that the token may not read are not merged.
    """
    if not request.query.has("merge-central-config") or request.query.get("peer"):
        return await answer(request, agent, query, view, cacheable=cacheable)
    options = read_options(request, agent)
    entries, indexes = await _entries_for(request, agent, query, options.mode)
    if options.index:
        await read_lists(request, agent, *indexes, watch=True)
        entries, indexes = await _entries_for(request, agent, query, options.mode)

    def rewritten(key: Key, row: Row) -> Row:
        service = _proxy_in(query, key, row)
        if service is None:
            return row
        service = _with_defaults(service, entries.get)
        return service if isinstance(query, NodeServices) else (row[0], service, *row[2:])

    def merging(plain: Rendering) -> Rendering:
        # Tokens share the result and its bodies, but ACLs may hide different entries from each of them.
        key = (plain.key, "merged", frozenset(indexes.items()), frozenset(entries))
        return Rendering(None, key, lambda key, row: plain.encode(key, rewritten(key, row)), plain.join, plain.keep)

    response = await answer(request, agent, query, view, options=replace(options, index=0), adapt=merging)
    response.headers["X-Consul-Index"] = str(max(1, *indexes.values()))
    response.fast_path = None  # the body also depends on the configuration entries
    return response


async def _entries_for(
    request: Request, agent: Agent, query: Query[object], mode: Mode
) -> tuple[dict[EntryKey, Json], dict[Query[object], int]]:
    """Fetch the configuration entries that apply to the proxies in the result of `query`.

    Return these entries, and the index of every query that was run, including `query` itself.
    """
    found = await agent.results.fetch(query, mode=mode, token=request.token)
    wanted: set[Query[object]] = set()
    async for key, row in in_turns(found.rows):
        if (service := _proxy_in(query, key, row)) is not None:
            proxy = settings_of(service)
            wanted |= {ConfigEntries(*GLOBAL), ConfigEntries("service-defaults", proxy["destination_service_name"])}
            wanted |= {ChainEntries(upstream["destination_name"]) for upstream in upstreams_of(proxy)}
    entries: dict[EntryKey, Json] = {}
    indexes = {query: found.index}
    # A chain has only some fields of each entry, so whole entries come last and replace those.
    for one in sorted(wanted, key=lambda one: isinstance(one, ConfigEntries)):
        with suppress(Denied):
            some = await agent.results.fetch(one, mode=mode, token=request.token)
            entries |= entries_in(some.rows)
            indexes[one] = some.index
    return entries, indexes


def _proxy_in(query: Query[object], key: Key, row: Row) -> ServiceRow | None:
    if key == WHOLE_KEY:
        return None
    service = read_row(ServiceRow, row if isinstance(query, NodeServices) else row[1])
    return service if service.kind in PROXIES and settings_of(service).get("destination_service_name") else None


def _with_defaults(service: ServiceRow, find: Find) -> ServiceRow:
    """Return the proxy with proxy-defaults and service-defaults merged in. A gateway inherits only the `config`
    field.
    """
    proxy = merged(settings_of(service), find)
    if service.kind != SIDECAR:
        proxy = (service.proxy or {}) | ({"config": proxy["config"]} if proxy.get("config") else {})
    return service._replace(proxy=proxy)
