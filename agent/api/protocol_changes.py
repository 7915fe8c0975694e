"""Refuse a change of configuration entries after which a service's proxies could not apply one of its protections.

The change may add the protection, or take away the protocol that it or an L7 intention needs. This module reads what
`mesh/needs_http.py` needs, with the writer's token.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping
from contextlib import suppress

from rostra.agent.api.site_warnings import Rows
from rostra.agent.definitions.proxy_kinds import SIDECAR
from rostra.agent.proxies.snapshots.upstreams import entries_in
from rostra.mesh.chain import protocol_of
from rostra.mesh.entries import GLOBAL, INTENTIONS, EntryKey, key_of
from rostra.mesh.fields import ERRORS_MAX, Json
from rostra.mesh.gateways import GATEWAYS, TERMINATING
from rostra.mesh.kinds.parts import HTTP_PROTOCOLS
from rostra.mesh.needs_http import l7_sources, lost_protections_of, uses_tcp
from rostra.runtime.concurrency.slices import each_in_slices
from rostra.server.state.discovery.catalog import BARE_SERVICE_NAMES, Services
from rostra.server.state.discovery.health import ConnectInstances
from rostra.server.state.engine.rows import ServiceRow, read_row
from rostra.server.state.mesh.config_entry import ChangeEntries, ConfigEntries
from rostra.wire.errors import Denied

_OF_SERVICE = ("service-defaults", "rate-limit")
_WITH_PROTOCOL = (GLOBAL[0], "service-defaults")
_KINDS = (GLOBAL[0], *_OF_SERVICE, *GATEWAYS)
#: Up to this many services are read by name. For more, whole lists are cheaper.
_BY_NAME_MAX = 8

Entries = Mapping[EntryKey, Json]


async def lost_by_change(rows: Rows, command: ChangeEntries) -> list[str]:
    """Return a message for each protection that the command would leave without effect."""
    written = {key_of(entry): entry for entry in command.writes if entry["Kind"] in _KINDS}
    titles = (named.partition("/") for named in command.deletes)
    deleted = {(kind, name.lower()) for kind, _, name in titles if kind in _KINDS}
    if not written and not deleted:
        return []
    with suppress(Denied):  # the servers decide whether the caller may write
        return await _lost(rows, written, deleted) or await _cut_off(rows, command, written, deleted)
    return []


async def _lost(rows: Rows, written: Entries, deleted: set[EntryKey]) -> list[str]:
    changed = written.keys() | deleted
    services = {name for kind, name in changed if kind != GLOBAL[0]}.union(_behind_gateways(written))
    is_wide = GLOBAL in changed or len(services) > _BY_NAME_MAX
    if not is_wide and not any(map(_protects, written.values())):
        keys = [GLOBAL, *((kind, name) for kind in _OF_SERVICE for name in services)]
        if not any(map(_protects, (await _read(rows, keys)).values())):
            return []
    before = await _read(rows, [(kind, "") for kind in _KINDS])
    after = {key: entry for key, entry in before.items() if key not in deleted} | dict(written)
    if not any(map(_protects, after.values())):
        return []
    sidecars = await _sidecars(rows, None if is_wide else services, after)
    if GLOBAL in changed:
        services |= {name for kind, name in after if kind != GLOBAL[0]} | sidecars.keys()
    old_gateways = _behind_gateways(before)
    new_gateways = _behind_gateways(after)
    found: list[str] = []
    async for name in each_in_slices(sorted(services)):
        if lost := lost_protections_of(name, after.get, sidecars.get(name, ()), new_gateways.get(name, "")):
            found += sorted(
                lost - lost_protections_of(name, before.get, sidecars.get(name, ()), old_gateways.get(name, ""))
            )
    return found[:ERRORS_MAX]


async def _cut_off(rows: Rows, command: ChangeEntries, written: Entries, deleted: set[EntryKey]) -> list[str]:
    """Return a message for each service whose L7 intentions would deny calls, because its sidecars change to tcp."""
    changed = {key for key in written.keys() | deleted if key[0] in _WITH_PROTOCOL}
    names = {name for kind, name in changed if protocol_of(name, written.get)[0] not in HTTP_PROTOCOLS}
    if not names:
        return []
    is_wide = GLOBAL in changed or len(names) > _BY_NAME_MAX
    intentions = await _read(rows, [(INTENTIONS, name) for name in ([""] if is_wide else names)])
    intentions |= {key_of(entry): entry for entry in command.writes if entry["Kind"] == INTENTIONS}
    gone = {named.lower() for named in command.deletes}
    callers = {key[1]: l7_sources(entry) for key, entry in intentions.items() if "/".join(key) not in gone}
    services = {name for name, sources in callers.items() if sources}
    if not services:
        return []
    before = await _read(rows, [(kind, "") for kind in _WITH_PROTOCOL])
    after = {key: entry for key, entry in before.items() if key not in deleted} | dict(written)
    sidecars = await _sidecars(rows, None if is_wide else services, after)
    return [
        f"{name} would use tcp, so its L7 intentions would deny all calls from {', '.join(callers[name][:5])}: "
        "change those intentions first"
        async for name in each_in_slices(sorted(services))
        if any(uses_tcp(one, after.get) and not uses_tcp(one, before.get) for one in sidecars.get(name, ()))
    ][:ERRORS_MAX]


def _protects(entry: Json) -> bool:
    return entry["Kind"] == "rate-limit" or "EnvoyExtensions" in entry or "RateLimits" in entry


def _behind_gateways(entries: Entries) -> dict[str, str]:
    """Return the terminating gateway of each service that one lists by name."""
    gateways = (entry for (kind, _), entry in entries.items() if kind == TERMINATING)
    return {one["Name"].lower(): entry["Name"] for entry in gateways for one in entry.get("Services", ())}


async def _read(rows: Rows, keys: Collection[EntryKey]) -> dict[EntryKey, Json]:
    found: dict[EntryKey, Json] = {}
    for key in keys:
        with suppress(Denied):
            found |= entries_in(await rows(ConfigEntries(*key)))
    return found


async def _sidecars(rows: Rows, services: Collection[str] | None, entries: Entries) -> dict[str, list[Json]]:
    """Return the `proxy` blocks of these services' sidecars, or of all.

    Upstreams are omitted if their protocol is unknown: those at a peer, and those that the writer cannot see.
    """
    if services is None:
        instances = list((await rows(Services())).values())
    else:
        instances = [row[1] for name in services for row in (await rows(ConnectInstances(name))).values()]
    visible = {str(name).lower() for name in await rows(BARE_SERVICE_NAMES)}

    def is_known(upstream: Json) -> bool:
        name = upstream["destination_name"].lower()
        is_local = not upstream.get("destination_peer")
        return is_local and (name in visible or protocol_of(name, entries.get)[1].startswith("service-defaults/"))

    found = defaultdict(list)
    async for row in each_in_slices(instances):
        service = read_row(ServiceRow, row)
        if service.kind == SIDECAR and service.proxy:
            upstreams = tuple(filter(is_known, service.proxy.get("upstreams") or ()))
            found[service.proxy["destination_service_name"].lower()].append(service.proxy | {"upstreams": upstreams})
    return dict(found)
