"""`?merge-central-config`: merges proxy-defaults and service-defaults into the proxy registrations in a response."""

from contextlib import suppress

from rostra.agent.cluster.caching.row_set import Rendering
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.definitions.proxy_kinds import PROXIES, SIDECAR
from rostra.agent.http.reading.reads import Reads
from rostra.agent.http.routing import Request, Response
from rostra.agent.proxies.snapshots.upstreams import entries_in, upstreams_of
from rostra.agent.registration.proxy_choice import settings_of
from rostra.agent.views.api_json import WHOLE_KEY
from rostra.mesh.entries import GLOBAL, EntryKey, Find
from rostra.mesh.fields import Json
from rostra.mesh.merge import merged
from rostra.server.state.discovery.catalog import NodeServices
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import ServiceRow, read_row
from rostra.server.state.mesh.config_entry import ChainEntries, ConfigEntries
from rostra.wire.errors import Denied


async def answer_services(request: Request, query: Query[object], view: Rendering) -> Response:
    """Respond to a query for service instances as `Reads.answer` does, with support for `?merge-central-config`.

    With that parameter, proxy-defaults and service-defaults are merged into each proxy, and a blocking query also
    returns when one of these configuration entries changes. Entries that the token may not read are not merged.
    """
    if not request.query.has("merge-central-config") or request.query.get("peer"):
        return await request.reads.answer(query, view)
    entries = await _entries_for(request.reads, query)
    indexes = frozenset((one.query, one.result and one.result.index) for one in request.reads.dependencies)

    def rewritten(key: Key, row: Row) -> Row:
        service = _proxy_in(query, key, row)
        if service is None:
            return row
        service = _with_defaults(service, entries.get)
        return service if isinstance(query, NodeServices) else (row[0], service, *row[2:])

    def merging(plain: Rendering) -> Rendering:
        # Tokens share the result and its bodies, but ACLs may hide different entries from each of them.
        key = (plain.key, "merged", indexes, frozenset(entries))
        return Rendering(None, key, lambda key, row: plain.encode(key, rewritten(key, row)), plain.join, plain.keep)

    return await request.reads.answer(query, view, adapt=merging)


async def _entries_for(reads: Reads, query: Query[object]) -> dict[EntryKey, Json]:
    """Read the configuration entries that apply to the proxies in the result of `query`."""
    found = await reads.rows(query)
    wanted: set[Query[object]] = set()
    async for key, row in found:
        if (service := _proxy_in(query, key, row)) is not None:
            proxy = settings_of(service)
            wanted |= {ConfigEntries(*GLOBAL), ConfigEntries("service-defaults", proxy["destination_service_name"])}
            wanted |= {ChainEntries(upstream["destination_name"]) for upstream in upstreams_of(proxy)}
    entries: dict[EntryKey, Json] = {}
    # A chain has only some fields of each entry, so whole entries come last and replace those.
    for one in sorted(wanted, key=lambda one: isinstance(one, ConfigEntries)):
        with suppress(Denied):
            entries |= entries_in((await reads.rows(one)).rows)
    return entries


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
