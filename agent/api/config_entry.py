"""`/v1/config` and `/v1/discovery-chain`: configuration entries, and a service's compiled discovery chain.

As in Consul, an entry that cannot be decoded is 400, and an invalid one is 500. Both responses list all errors, one per
line.
"""

import asyncio
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache
from typing import Any

import orjson

from rostra.acl.authorizer import Authorizer
from rostra.agent.api.copied import is_copy
from rostra.agent.api.protocol_changes import lost_by_change
from rostra.agent.api.site_warnings import Rows, federated_datacenters, site_warnings, unknown_peers
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.context import Agent
from rostra.agent.definitions.definition import SIDECAR_SUFFIX
from rostra.agent.entries.sliced import read_entry_in_slices
from rostra.agent.entries.validation import errors_of_copy, errors_of_new_write
from rostra.agent.http.admission.permissions import anybody, at_servers
from rostra.agent.http.errors import HttpError, write
from rostra.agent.http.parameters import note_unknown, parameters, read_parameters
from rostra.agent.http.revocations import SOME_ACCESS
from rostra.agent.http.routing import Request, Response, Route, dump_json, json_response
from rostra.agent.proxycfg.subsets import Subset
from rostra.agent.proxycfg.upstreams import entries_in
from rostra.agent.views.api_json import Shape
from rostra.connect_proxy.mesh_tls import tls_problems
from rostra.mesh import entries, gateways
from rostra.mesh.chain import CONNECT_TIMEOUT_NS, Options, compile_chain
from rostra.mesh.entries import INTENTIONS, KINDS, Decoded, key_of, kind_named, lines, title
from rostra.mesh.fields import (
    ERRORS_MAX,
    Cursor,
    Decoder,
    Duration,
    Field,
    FieldError,
    Json,
    Many,
    MapOf,
    Number,
    Path,
    Switch,
    Table,
    Text,
    Type,
    dotted,
)
from rostra.mesh.kinds.gateways import filter_of_level_12
from rostra.mesh.kinds.parts import DURATION, MESH_GATEWAY, PROTOCOL, TEXT
from rostra.mesh.kinds.routing import datacenters_of, peers_of, subsets_named
from rostra.mesh.lint import ONLY_TCP, remarks
from rostra.mesh.unapplied import (
    unapplied_for_tcp,
)
from rostra.runtime.concurrency.slices import next_slice
from rostra.runtime.parsing import filter as filters
from rostra.runtime.parsing.filter import Fields, Kind
from rostra.server.state.discovery.catalog import BARE_SERVICE_NAMES
from rostra.server.state.discovery.health import ConnectInstances
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import ConfigEntryRow, MemberRow, read_row
from rostra.server.state.federation.primary import is_site_entry
from rostra.server.state.federation.site_trust import SiteTrustRow, SiteTrusts
from rostra.server.state.membership.cluster import Members
from rostra.server.state.mesh.ca import Roots
from rostra.server.state.mesh.config_entry import ChainEntries, ChangeEntries, ConfigEntries, has_peer_sources
from rostra.server.state.mesh.peer_intention import PeerIntentions
from rostra.wire.bounds import check_arguments
from rostra.wire.codec import encode_value
from rostra.wire.errors import BadRequest, Denied, RostraError
from rostra.wire.values.durations import format_duration

#: A JSON array of warnings. They are in a header because Consul's clients expect the body `true`.
WARNINGS_HEADER = "X-Rostra-Warnings"
#: "allow" or "deny": the default if no intention matches.
DEFAULT_HEADER = "X-Rostra-Default-Intention"
#: Proxies in front of an agent take about 4 KiB of headers.
_HEADER_CHARS_MAX = 3000
#: Timeout for the reads that warnings need. The write has already succeeded by then.
_WARNINGS_S = 2.0

# -- entries ----------------------------------------------------------------------------------------------------------


def _show(key: Key, row: Row) -> Json:
    entry, created, modified = read_row(ConfigEntryRow, row)
    return entries.show(entry) | {"CreateIndex": created, "ModifyIndex": modified}


def _filter_field(of: Type) -> Any:
    """Convert a configuration entry field's type to the description that `?filter` needs.

    Return None if the field cannot be filtered on, for example the free-form `Config` map.
    """
    if isinstance(of, Table):
        return Fields(**{field.name: found for field in of.fields if (found := _filter_field(field.type))})
    if isinstance(of, Many | MapOf):
        item = _filter_field(of.item)
        if isinstance(of, MapOf):
            return item and filters.ByName(item)
        if isinstance(item, Fields):
            return filters.Each(item)
        if item is Kind.TEXT:
            return Kind.TEXTS
        return None
    if isinstance(of, Duration):
        return Kind.WHOLE if of.as_number else Kind.TEXT
    kinds = ((Text, Kind.TEXT), (Number, Kind.WHOLE), (Switch, Kind.SWITCH))
    return next((kind for cls, kind in kinds if isinstance(of, cls)), None)


@cache
def _entries_of(kind: str) -> Shape:
    return Shape(_show, fields=_filter_field(KINDS[kind].table) | Fields(Kind=Kind.TEXT, Name=Kind.TEXT))


async def read(request: Request, agent: Agent) -> Response:
    """Lists the entries of `KIND`, or reads the entry `KIND/NAME`. `filter` applies only to the list."""
    kind, _, name = request.params["entry"].partition("/")
    try:
        query = ConfigEntries(kind_named(kind).name, name, with_peers=kind == INTENTIONS)
    except BadRequest as error:
        raise HttpError(500, error.message) from None
    headers = None
    if kind == INTENTIONS:
        headers = {DEFAULT_HEADER: "allow" if await agent.intentions_default_allow() else "deny"}
    shape = _entries_of(kind_named(kind).name)
    view = shape.view("one", join=b"".join) if name else shape.all
    if name and request.query.get("filter"):  # as in Consul, only lists are filtered
        request.ignored.append('parameter "filter"')
        request.query.drop("filter")
    missing = f'Config entry not found for "{kind}" / "{name}"' if name else None
    return await request.reads.answer(query, view, missing=missing, headers=headers)


async def put(request: Request, agent: Agent) -> Response:
    """Creates or replaces a [configuration entry](config-entries.md).

    Beyond Consul: a rejection lists all errors with their field paths, and `X-Rostra-Warnings` reports likely mistakes.
    """
    entry, faults = await entry_in(request, _body(request))
    _refuse(faults)
    done = await _change(request, agent, ChangeEntries((entry,), cas=_cas(request, title(entry))))
    return json_response(done, headers=await warnings_header(request, agent, entry) if done else None)


async def delete(request: Request, agent: Agent) -> Response:
    """Deletes `KIND/NAME`, unless another entry depends on it."""
    named = request.params["entry"]
    kind, _, name = named.partition("/")
    if not name:
        raise HttpError(404, "Must provide both a kind and name to delete")
    kind_named(kind)
    cas = _cas(request, named)
    done = await _change(request, agent, ChangeEntries(deletes=(named,), cas=cas))
    return json_response(done if cas else {})


_BESIDE_WRITES = Table(
    Field("Delete", Many(TEXT, count_max=4096), "Each as KIND/NAME."),
    Field("CAS", MapOf(Number(0, 2**63), count_max=8192), "By KIND/NAME, the ModifyIndex that it must have."),
)


async def apply(request: Request, agent: Agent) -> Response:
    """Writes the entries in `Write` and deletes each `KIND/NAME` in `Delete`, if the entries in `CAS` have the given
    indexes.

    Beyond Consul: all changes are one transaction, so their order does not matter. Consul accepts entries one at a
    time, in dependency order.
    """
    command = await changes_in(request)
    check_arguments(encode_value(command)[1])  # a server disconnects an agent that sends an oversized command
    done = command == ChangeEntries() or await _change(request, agent, command)
    return json_response({"Applied": done, "Warnings": await _warnings(request, agent, command.writes) if done else []})


async def _change(request: Request, agent: Agent, command: ChangeEntries) -> bool:
    """Send the command. If its entries have, or had, sources with a `Peer`, it replaces those too."""
    if not is_copy(request):
        _refuse(
            [FieldError(f"the change is refused: {text}") for text in await lost_by_change(_rows(request), command)]
        )
    titles = {named.lower() for named in (*map(title, command.writes), *command.deletes, *(command.cas or ()))}
    stored: list[Json] = []
    if not any(map(has_peer_sources, command.writes)) and any(named.startswith(f"{INTENTIONS}/") for named in titles):
        rows = (await request.reads.fetch(PeerIntentions())).rows
        stored = [read_row(ConfigEntryRow, row).entry for key, row in rows.items() if "/".join(key) in titles]
    done = await write(agent.servers, command.replacing(stored), request.caller)
    if done and not all(is_site_entry(named.partition("/")[0]) for named in titles):
        request.revoked = SOME_ACCESS
    return done


async def changes_in(request: Request) -> ChangeEntries:
    """Decode the writes and deletions in the body of `apply`. Raises BadRequest and HttpError."""
    body = _body(request)
    given = body.pop("Write", None) or []
    rest = _read(request, _BESIDE_WRITES, body)
    writes = []
    faults = list[FieldError]()
    for i, one in enumerate(given if isinstance(given, list) else [given]):
        entry, found = await entry_in(request, one)
        writes.append(entry)
        faults += [fault._replace(path=("Write", i, *fault.path)) for fault in found]
    _refuse(faults[:ERRORS_MAX])
    return ChangeEntries(tuple(writes), rest.get("Delete", ()), rest.get("CAS"))


async def schema(request: Request, agent: Agent) -> Response:
    """Returns the JSON Schema of a kind of entry. Without a kind, it lists the kinds.

    Beyond Consul: Consul has no equivalent.
    """
    kind = request.params["kind"]
    return json_response(entries.schema(kind_named(kind)) if kind else list(KINDS))


def _body(request: Request) -> Json:
    try:
        return request.json_object()
    except BadRequest as error:
        problem = error.message.removeprefix("Request decode failed: ")
        raise BadRequest(f"Bad request: Request decoding failed: {problem}") from None


async def entry_in(request: Request, given: object) -> Decoded:
    """Decode `given`, a configuration entry from the request's body, and check that it may be written."""
    decoded = await decoded_in(request, given)
    if decoded.errors:
        return decoded
    return Decoded(decoded.entry, await errors_of_write(request, decoded.entry, is_new=not is_copy(request)))


async def decoded_in(request: Request, given: object) -> Decoded:
    """Decode an entry. Unknown fields with empty values are ignored, and are listed in the warning header."""
    ignored: list[Path] = []
    decoded = await read_entry_in_slices(given, ignored)
    note_unknown(request, map(dotted, ignored))
    return decoded


async def errors_of_write(request: Request, entry: Json, *, is_new: bool) -> list[FieldError]:
    """Return the errors of writing a valid entry over the stored one, which is read only if that matters.

    `is_new` is false for an entry that was stored before, here or in another cluster.
    """
    errors = errors_of_new_write(entry) if is_new else errors_of_copy(entry)
    if errors:
        with suppress(Denied):
            stored = await stored_entry(request, entry["Kind"], entry["Name"])
            if is_new:
                return errors_of_new_write(entry, stored, await service_names(request))
            return errors_of_copy(entry, stored)
    return errors


async def stored_entry(request: Request, kind: str, name: str) -> Json | None:
    """Read an entry with the caller's token. Raises RostraError."""
    rows = await _rows(request)(ConfigEntries(kind, name, with_peers=kind == INTENTIONS))
    return entries_in(rows).get((kind, name.lower()))


async def service_names(request: Request) -> set[str]:
    """Return the names of the services that the caller can see, in lower case. Raises RostraError."""
    names = await _rows(request)(BARE_SERVICE_NAMES)
    return {str(name).lower().removesuffix(SIDECAR_SUFFIX) for name in names}


def _rows(request: Request) -> Rows:
    async def rows(query: Query[object]) -> Mapping[Key, Row]:
        return (await request.reads.fetch(query)).rows

    return rows


def _read(request: Request, table: Table, body: Json) -> Json:
    ignored: list[Path] = []
    decoder = Decoder(ignored)
    found: Json = table.read(body, Cursor(decoder))
    note_unknown(request, map(dotted, ignored))
    _refuse([fault._replace(is_decoding=True) for fault in decoder.errors])
    return found


def _refuse(faults: Sequence[FieldError]) -> None:
    if any(fault.is_decoding for fault in faults):
        raise BadRequest(f"Bad request: Request decoding failed: {lines(faults)}")
    if faults:
        raise HttpError(500, lines(faults))


def _cas(request: Request, named: str) -> dict[str, int] | None:
    text = request.query.get("cas")
    if request.query.has("cas") and not re.fullmatch(r"[0-9]{1,19}", text):
        raise HttpError(500, f'strconv.ParseUint: parsing "{text[:64]}": invalid syntax: ?cas takes a ModifyIndex')
    return {named: int(text)} if text else None


# -- warnings ---------------------------------------------------------------------------------------------------------


async def lint(request: Request, agent: Agent) -> Response:
    """Returns the warnings that a write of this entry would get, and writes nothing. An invalid entry gets 400.

    Beyond Consul: Consul checks an entry only when it is written.
    """
    entry, faults = await entry_in(request, _body(request))
    if faults:
        raise BadRequest(lines(faults[:ERRORS_MAX]))
    await request.reads.fetch(ConfigEntries(entry["Kind"], entry["Name"]))  # an unreachable site must not look clean
    return json_response((await _warnings_of_entry(request, agent, entry))[:ERRORS_MAX])


async def warnings_header(request: Request, agent: Agent, entry: Json) -> dict[str, str]:
    """Return the warnings header for a write of this entry."""
    return as_header(await _warnings(request, agent, [entry]))


def as_header(warnings: Sequence[str]) -> dict[str, str]:
    """Return the `X-Rostra-Warnings` header, or {} if there are no warnings.

    Long warnings are truncated, and the last ones are dropped if the header would exceed its size limit.
    """
    found = [text[:400] for text in warnings]
    while len(json.dumps(found)) > _HEADER_CHARS_MAX:
        found.pop()
    return {WARNINGS_HEADER: json.dumps(found)} if found else {}


async def _warnings(request: Request, agent: Agent, written: Sequence[Json]) -> list[str]:
    found: list[str] = []
    with suppress(TimeoutError, RostraError):
        async with asyncio.timeout(_WARNINGS_S):
            for entry in written:
                await next_slice()
                found += [f"{title(entry)}: {text}" for text in await _warnings_of_entry(request, agent, entry)]
    return found[:ERRORS_MAX]


#: The versions whose agents lack `CORS`, `ClientNetworks`, `MaxRequestBytes` and `Compress`.
_BEFORE_ROUTE_FILTERS = "0.7."


async def _warnings_of_entry(request: Request, agent: Agent, entry: Json) -> list[str]:
    """Return the warnings about an entry. All reads use the writer's token."""
    rows = _rows(request)
    asks_http = "JWT" in entry or any("Permissions" in source for source in entry.get("Sources", ()))
    needs_http = asks_http or bool(unapplied_for_tcp(entry))
    legs = subsets_named(entry, agent.datacenter)
    known = entries_in(await rows(ChainEntries(entry["Name"])) if needs_http or legs else {})
    default_allow = await agent.intentions_default_allow()
    if asks_http and default_allow:
        with suppress(RostraError):  # the writer may lack the permission to read them
            known |= entries_in(await rows(ConfigEntries(INTENTIONS, "*")))
    names_sites = any("Peer" in source for source in entry.get("Sources", ()))
    federated = await federated_datacenters(rows) if names_sites else ()
    return [
        *map(str, remarks(entry, known.get, default_allow, federated)),
        *([ONLY_TCP] if asks_http and not agent.is_remote and not agent.proxies.has_envoy else ()),
        *await site_warnings(rows, datacenters_of(entry) - {agent.datacenter}, peers_of(entry)),
        *await unknown_peers(rows, entry),
        *await _older_agent_warnings(rows, entry),
        *_mesh_tls_warnings(entry),
        *await _gateway_warnings(rows, entry),
        *_expiry_warnings(entry),
        *await _empty_subset_warnings(rows, entry, legs, known.get),
    ]


async def _older_agent_warnings(rows: Rows, entry: Json) -> list[str]:
    """Return a warning if some agents are too old to apply the entry's filters."""
    if not filter_of_level_12(entry):
        return []
    members = [read_row(MemberRow, row) for row in (await rows(Members())).values()]
    older = sorted(
        one.name for one in members if one.status != "left" and one.version.startswith(_BEFORE_ROUTE_FILTERS)
    )
    if not older:
        return []
    return [
        "agents before 0.8.0 close what has ClientNetworks or MaxRequestBytes, and ignore CORS and Compress: "
        f"upgrade those that run the gateway; there are {len(older)}, such as {', '.join(older[:5])}"
    ]


def _mesh_tls_warnings(entry: Json) -> list[str]:
    problems = tls_problems(entry.get("TLS", {})) if entry["Kind"] == "mesh" else ()
    return [text.removeprefix("mesh: ") for text in problems]


async def _gateway_warnings(rows: Rows, entry: Json) -> list[str]:
    """Return the warnings about a route or a destination that no gateway serves yet."""
    found = []
    if entry["Kind"] in gateways.ROUTES:
        stored = entries_in(await rows(ConfigEntries(entry["Kind"], entry["Name"])))
        if waiting := gateways.waiting_status(stored.get(key_of(entry), {})):
            found.append(waiting)
    if "Destination" in entry:
        terminating = entries_in(await rows(ConfigEntries("terminating-gateway"))).values()
        listed = {one["Name"].lower() for gateway in terminating for one in gateway.get("Services", ())}
        if not listed & {"*", entry["Name"].lower()}:
            found.append("Destination: intentions apply to it only once a terminating gateway lists this service")
    return found


def _expiry_warnings(entry: Json) -> list[str]:
    is_past = "Until" in entry and datetime.fromisoformat(entry["Until"]) < datetime.now(UTC)
    return ["Until: that time is in the past"] if is_past else []


async def _empty_subset_warnings(
    rows: Rows, entry: Json, legs: Iterable[tuple[str, str]], find: entries.Find
) -> list[str]:
    """Return a warning for each subset that selects no instance.

    The subsets are those that the entry defines, and those that it routes to: each (service, subset) of `legs`.
    """
    found = []
    subsets = [(f"Subsets.{name}", entry["Name"], subset) for name, subset in entry.get("Subsets", {}).items()]
    for service, name in legs:
        resolver = find(("service-resolver", service.lower())) or {}
        if name in resolver.get("Subsets", ()) and "Redirect" not in resolver and key_of(resolver) != key_of(entry):
            subsets.append((f"the subset {name} of {service}", service, resolver["Subsets"][name]))
    instances = {service: await rows(ConnectInstances(service)) for service in {one[1] for one in subsets}}
    for label, service, subset in subsets:
        for row in instances[service].values():
            await next_slice()
            if Subset(subset.get("Filter", "")).selects(row):
                break
        else:
            found.append(
                f"{label}: it selects none of the {len(instances[service])} instances that are in the mesh now"
            )
    return found


# -- discovery chains -------------------------------------------------------------------------------------------------

_OVERRIDES = Table(
    Field("OverrideProtocol", PROTOCOL, "With tcp, routers and splitters are left out."),
    Field("OverrideConnectTimeout", DURATION, "In place of each resolver's."),
    Field("OverrideMeshGateway", MESH_GATEWAY, "In place of the defaults'."),
)
_PART = Shape(lambda key, row: read_row(ConfigEntryRow, row).entry)


def reads_service(can: Authorizer, request: Request, agent: Agent) -> bool:
    return can.service_read(request.params["service"])


def _chain_json(service: str, chain: Json, find: entries.Find, options: Options) -> Json:
    """Return the discovery chain's JSON, extended with the fields that current Consul versions show.

    The added fields are `Default`, `ServiceMeta` and each target's `ConnectTimeout`. The compiled chain lacks them
    because proxies do not need them.
    """

    def with_timeout(target: Json) -> Json:
        resolver = {} if "Peer" in target else find(("service-resolver", target["Service"].lower())) or {}
        timeout_ns = options.connect_timeout_ns or resolver.get("ConnectTimeout", CONNECT_TIMEOUT_NS)
        return target | {"ConnectTimeout": format_duration(timeout_ns)}

    shown = chain | {"Targets": {name: with_timeout(target) for name, target in chain["Targets"].items()}}
    start = chain["Nodes"][chain["StartNode"]].get("Resolver", {})
    own = chain["Targets"][start["Target"]] if start.get("Default") else {}
    if own and own["Service"].lower() == service.lower() and "Peer" not in own and "Failover" not in start:
        shown["Default"] = True
    if meta := (find(("service-defaults", service.lower())) or {}).get("Meta"):
        shown["ServiceMeta"] = meta
    return shown


async def _trust_domains(request: Request) -> tuple[tuple[str, str], ...]:
    """Return each federated datacenter with its trust domain. There is none if the token is refused."""
    with suppress(Denied):
        result = await request.reads.rows(SiteTrusts(), may_cache=True)
        sites = (read_row(SiteTrustRow, row) for row in result.rows.values())
        return tuple(sorted((site.site, site.trust_domain) for site in sites if not site.is_peer))
    return ()


async def chain(request: Request, agent: Agent) -> Response:
    """Returns a service's compiled routers, splitters and resolvers. A POST body may override the protocol, the connect
    timeout and the mesh gateway mode.

    Beyond Consul: `?explain` names the configuration entry that produced each node of the chain.
    """
    service = request.require("service", "Bad request: Missing chain name")
    overrides = _read(request, _OVERRIDES, _body(request)) if request.method == "POST" else {}
    is_explained = request.query.flag("explain")
    roots = await request.reads.rows(Roots(), may_cache=True)
    if "" not in roots.rows:
        raise HttpError(500, "no cluster ca config setup: the first leader creates it; try again")
    options = Options(
        request.query.get("compile-dc") or agent.datacenter,
        roots.rows[""][0],
        agent.datacenter,
        overrides.get("OverrideProtocol", ""),
        overrides.get("OverrideConnectTimeout", 0),
        overrides.get("OverrideMeshGateway", {}).get("Mode", ""),
        trust_domains=await _trust_domains(request),
    )

    def join(parts: list[bytes]) -> bytes:
        find = {key_of(entry): entry for entry in map(orjson.loads, parts)}.get
        compiled = compile_chain(service, find, options)
        shown = _chain_json(service, compiled.chain, find, options)
        return dump_json({"Chain": shown} | ({"Explanation": compiled.reasons} if is_explained else {}))

    view = _PART.view(options, is_explained, join=join)
    return await request.reads.answer(ChainEntries(service, with_meta=True), view, handled="explain")


_OF_CHAINS = read_parameters("cached compile-dc explain ns")
ROUTES = (
    Route("PUT", "/v1/config", put, at_servers, query=parameters("cas ns")),
    Route("PUT", "/v1/config/apply", apply, at_servers, query=parameters()),
    Route("POST", "/v1/config/lint", lint, at_servers, query=parameters(), only_reads=True),
    Route("GET", "/v1/config/schema/{kind}", schema, anybody, query=parameters()),
    Route("GET", "/v1/config/{entry}", read, at_servers, query=read_parameters("filter ns")),
    Route("DELETE", "/v1/config/{entry}", delete, at_servers, query=parameters("cas ns")),
    Route("GET", "/v1/discovery-chain/{service}", chain, reads_service, query=_OF_CHAINS),
    Route("POST", "/v1/discovery-chain/{service}", chain, reads_service, query=_OF_CHAINS, only_reads=True),
)
