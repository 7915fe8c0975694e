"""`/v1/connect/intentions`: read, write, match and check intentions.

An intention is identified by (source, destination); IDs exist only for Consul's older clients. Precedence is
implemented in `acl.intention`. A source at a linked site is written `peer:NAME/service`. Its intentions have no IDs.
"""

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from rostra.acl.intention import ANY, Origin, applies, decide
from rostra.acl.intention_marks import is_local_deny, qualified, split_source, without_namespace
from rostra.acl.permission import HttpIntention
from rostra.agent.api.connect.source_sites import decide_for_site, linked_sites
from rostra.agent.api.copied import is_copy, new_id
from rostra.agent.api.entries.validation import decoded_in, errors_of_write, stored_entry
from rostra.agent.api.entries.warnings import warnings_header
from rostra.agent.cluster.caching.row_set import Rendering
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.fields import listed
from rostra.agent.definitions.schema import api_name, fields
from rostra.agent.definitions.types import ENTERPRISE
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.errors import HttpError, write
from rostra.agent.http.parameters import checked_uuid, parameters, read_body, read_parameters
from rostra.agent.http.reading.read_headers import age_headers
from rostra.agent.http.reading.read_options import read_options
from rostra.agent.http.revocations import SOME_ACCESS
from rostra.agent.http.routing import Request, Response, Route, dump_json, json_response
from rostra.agent.http.warnings import as_header
from rostra.agent.views.api_json import Shape, as_array, as_object, intention_json
from rostra.agent.views.filter_fields import INTENTION_FIELDS
from rostra.mesh.entries import INTENTIONS, decode
from rostra.mesh.fields import Json, Table
from rostra.mesh.kinds.intentions import drain_ms, open_connections
from rostra.mesh.lint import listed_names, padded, unnameable
from rostra.runtime import fast_json
from rostra.runtime.concurrency.slices import each_in_slices, sorted_in_slices
from rostra.server.state.engine.rows import IntentionRow, read_row
from rostra.server.state.mesh.intention import DeleteIntention, Intentions, IntentionsFor, SetIntention
from rostra.server.state.mesh.peer_intention import DeletePeerIntention, SetPeerIntention
from rostra.wire.errors import BadRequest, Conflict
from rostra.wire.reasons import Reason


def _peer(key: Key) -> str:
    return str(key[2]) if len(key) > 2 else ""


def _show_intention(key: Key, row: Row) -> dict[str, object]:
    return intention_json(row) | {"SourcePeer": key[2]} if _peer(key) else intention_json(row)


def _dump_ranked(key: Key, shown: dict[str, Any]) -> bytes:
    # Each fragment starts with the rank and both names, so that `join` can sort and group. Names may hold any text.
    names = (shown[of].encode().replace(b"\0", b"") for of in ("SourceName", "DestinationName"))
    return b"%d\0%s\0%s\0" % (9 - shown["Precedence"], *names) + dump_json(shown)


async def _ranked(parts: list[bytes]) -> list[list[bytes]]:
    """Split each encoded intention into [rank, source, destination, JSON], and sort by precedence, highest first."""
    return [part.split(b"\0", 3) async for part in each_in_slices(await sorted_in_slices(parts))]


async def _join_ranked(parts: list[bytes]) -> bytes:
    return await as_array([fields[3] async for fields in each_in_slices(await _ranked(parts))])


_RANKED = Shape(
    _show_intention,
    dump=_dump_ranked,
    join=_join_ranked,
    fields=INTENTION_FIELDS,
)


async def list_intentions(request: Request, agent: Agent) -> Response:
    """Lists the intentions, highest precedence first."""
    return await request.reads.answer(Intentions(with_peers=True), _RANKED.all)


async def create(request: Request, agent: Agent) -> Response:
    """Creates an intention, which allows or denies connections from one service to another.

    Beyond Consul: a deny also closes [open connections](../guides/intentions.md#open-connections), unless they may
    drain.
    """
    try:
        given, named = await _parse(request)
    except BadRequest as e:
        raise HttpError(500, f"Failed to decode request body: {_problem(e)}") from None
    if named:
        raise HttpError(500, "ID must be empty when creating a new intention")
    made = await _set(request, agent, replace(given, id=new_id(request)))
    return json_response({"ID": made}, headers=await _warnings(request, agent, given))


async def read_by_id(request: Request, agent: Agent) -> Response:
    """Reads an intention by its ID, as Consul's older clients do."""
    wanted = request.params["intention"]
    if len(wanted) != 36:
        raise BadRequest("Bad request: failed intention lookup: index error: UUID must be 36 characters")
    read_options(request, agent)
    rows = await _with_id(request, agent, wanted.lower())
    if not rows:
        raise HttpError(404, "Intention not found")
    return json_response(intention_json(rows[0]))


async def update_by_id(request: Request, agent: Agent) -> Response:
    """Updates an intention by its ID, including its source or destination."""
    wanted = _intention_id(request)
    try:
        given, _ = await _parse(request)
    except BadRequest as e:
        raise BadRequest(f"Bad request: {e.message}") from None
    if not await _with_id(request, agent, wanted):
        raise HttpError(500, f"Cannot modify non-existent intention: '{wanted}'")
    await _set(request, agent, replace(given, id=wanted))
    request.revoked = SOME_ACCESS  # even by an allow, which may now name other services
    return json_response({"ID": wanted}, headers=await _warnings(request, agent, given))


async def delete_by_id(request: Request, agent: Agent) -> Response:
    """Deletes an intention."""
    wanted = _intention_id(request)
    olds = await _with_id(request, agent, wanted)
    if not olds:
        raise HttpError(500, f"Cannot delete non-existent intention: '{wanted}'")
    return await _delete(request, agent, [(row.source, row.destination) for row in olds])


async def read_exact(request: Request, agent: Agent) -> Response:
    """Reads the intention with exactly this source and destination."""
    peer, source, destination = _call(request)
    pair = (source.lower(), destination.lower(), peer)
    view = _RANKED.view(
        "exact",
        pair,
        keep=lambda key, row: (key[0].lower(), key[1].lower(), _peer(key)) == pair,
        join=lambda parts: min(parts).split(b"\0", 3)[3] if parts else b"",
    )
    query = IntentionsFor(destination, source, with_peers=bool(peer))
    return await request.reads.answer(query, view, missing="Intention not found")


async def put_exact(request: Request, agent: Agent) -> Response:
    """Creates or replaces the intention with this source and destination.

    Beyond Consul: the source may be `peer:NAME/service`. Consul takes such a source only in a configuration entry.
    """
    peer, source, destination = _call(request)
    pair = source, destination
    try:
        given, _ = await _parse(request, peer)
    except BadRequest as e:
        raise BadRequest(f"Failed to decode request body: {_problem(e)}") from None
    given = replace(
        given, source=given.source.removeprefix(qualified(peer, "")) or source, destination=given.destination or pair[1]
    )
    if (given.source, given.destination) != pair:
        raise BadRequest("SourceName and DestinationName must be those of ?source= and ?destination=")
    if peer:
        return await _set_of_peer(request, agent, peer, given)
    await _set(request, agent, given)
    return json_response(True, headers=await _warnings(request, agent, given))


async def _set_of_peer(request: Request, agent: Agent, peer: str, given: SetIntention) -> Response:
    if given.meta:
        raise _refused("Meta cannot be set on an intention with a SourcePeer: set it on the service-intentions entry")
    source = {"Name": given.source, "Peer": peer, "Action": given.action, "Permissions": given.permissions}
    source |= {"Description": given.description, "OpenConnections": open_connections(given.drain_ms)}
    entry, faults = decode({"Kind": INTENTIONS, "Name": given.destination, "Sources": (source,)})
    if faults:
        raise _refused(*(str(fault).replace("Sources[0].", "") for fault in faults))
    await _refuse_ineffective(request, entry)
    await write(agent.servers, SetPeerIntention(given.destination, entry["Sources"][0]), request.caller)
    return json_response(True, headers=await warnings_header(request, agent, entry))


async def _warnings(request: Request, agent: Agent, given: SetIntention) -> dict[str, str]:
    """Return the response header that warns of likely mistakes in an intention that is being written.

    If the intention has no L7 permissions and no drain time for open connections, only its service names are checked,
    which needs no RPC.
    """
    if given.permissions or given.drain_ms:
        entry, faults = decode(given.entry)
        if not faults:
            return await warnings_header(request, agent, entry)
    names = (given.source, given.destination)
    rules = (unnameable, padded, listed_names)
    return as_header([str(remark) for name in names for rule in rules for remark in rule(name)])


async def delete_exact(request: Request, agent: Agent) -> Response:
    """Deletes the intention with exactly this source and destination."""
    peer, source, destination = _call(request)
    if peer:
        return json_response(await write(agent.servers, DeletePeerIntention(peer, source, destination), request.caller))
    pair = source, destination
    there = await _of_pair(request, agent, pair)
    return await _delete(request, agent, [(row.source, row.destination) for row in there] or [pair])


async def _delete(request: Request, agent: Agent, pairs: list[tuple[str, str]]) -> Response:
    for pair in pairs:
        await write(agent.servers, DeleteIntention(*pair), request.caller)
    request.revoked = SOME_ACCESS
    return json_response(True)


async def match(request: Request, agent: Agent) -> Response:
    """Lists the intentions that can apply to each name, highest precedence first."""
    query = request.query
    by = query.get("by")
    if not query.has("by"):
        raise HttpError(500, "required query parameter 'by' not set")
    if by not in ("source", "destination"):
        raise HttpError(500, "'by' parameter must be one of 'source' or 'destination'")
    names = query.all("name")
    if not names:
        raise HttpError(500, "required query parameter 'name' not set")
    for name in names:
        _name("name", name)
    asked: Intentions | IntentionsFor = Intentions(with_peers=True)
    if len(names) == 1:
        name = _name("name", names[0])
        of_source = Intentions(source=split_source(name)[1], with_peers=True)
        asked = IntentionsFor(name, with_peers=True) if by == "destination" else of_source
    if by == "destination":
        return await request.reads.answer(asked, _matched(names))
    sites = {split_source(_name("name", name))[0] for name in names}
    peers = {site.name: site.is_peer for site in await linked_sites(request)} if any(sites) else {}
    origins = tuple(Origin(site, peers.get(site, bool(site)), True) for site in sorted(sites))
    return await request.reads.answer(asked, _matched_sources(names, origins))


def _matched(names: list[str]) -> Rendering:
    """Return the rendering of the intentions that can apply to each destination."""
    folded = {name: _name("name", name).lower() for name in sorted(set(names))}
    wanted = {*folded.values(), ANY}

    async def join(parts: list[bytes]) -> bytes:
        groups: list[bytes] = []
        ranked = [(f[2].decode().lower(), f[3]) async for f in each_in_slices(await _ranked(parts))]
        async for name, lower in each_in_slices(folded.items()):
            found = [shown async for named, shown in each_in_slices(ranked) if named in (lower, ANY)]
            groups.append(dump_json(name) + b":" + (await as_array(found) if found else b"null"))
        return await as_object(groups)

    return _RANKED.view("destination", *folded, keep=lambda key, row: key[1].lower() in wanted, join=join)


def _matched_sources(names: list[str], origins: tuple[Origin, ...]) -> Rendering:
    """Return the rendering of the intentions that can apply to each source. `origins` has the sources' sites."""
    by_site = {origin.site: origin for origin in origins}
    sources = {name: split_source(_name("name", name)) for name in sorted(set(names))}
    wanted = {ANY, *(service.lower() for _, service in sources.values())}

    def is_for(encoded: bytes, origin: Origin) -> bool:
        if not origin.site and b'"SourcePeer":' not in encoded:
            return True
        shown = fast_json.loads(encoded)
        one = HttpIntention(shown["SourceName"], "", shown["Action"], peer=shown.get("SourcePeer", ""))
        return applies(one._replace(is_local_deny=is_local_deny(one.action, shown["Meta"])), origin)

    async def join(parts: list[bytes]) -> bytes:
        groups: list[bytes] = []
        ranked = [(f[1].decode().lower(), f[3]) async for f in each_in_slices(await _ranked(parts))]
        async for name, (site, service) in each_in_slices(sources.items()):
            found = [
                one
                async for named, one in each_in_slices(ranked)
                if named in (service.lower(), ANY) and is_for(one, by_site[site])
            ]
            groups.append(dump_json(name) + b":" + (await as_array(found) if found else b"null"))
        return await as_object(groups)

    return _RANKED.view("source", origins, *sources, keep=lambda key, row: key[0].lower() in wanted, join=join)


async def check(request: Request, agent: Agent) -> Response:
    """Reports whether one service may connect to another.

    Beyond Consul: for a source `peer:NAME/service`, `Site` says whether that site is linked, is a peer, and has the
    destination exported to it.
    """
    peer, source, destination = _call(request)
    source_type = request.query.get("source-type", "consul") or "consul"
    if source_type != "consul":
        raise HttpError(500, f'unsupported SourceType: "{source_type}"')
    if peer:
        default_allow = await agent.intentions_default_allow()
        allowed, _, origin = await decide_for_site(request, peer, source, destination, default_allow)
        _, is_peer, is_exported = origin or Origin()
        site = {"IsLinked": origin is not None, "IsPeer": is_peer, "IsExported": is_exported}
        return json_response({"Allowed": allowed, "Site": site})
    entry = await request.reads.rows(IntentionsFor(destination, source))
    rows = [read_row(IntentionRow, row) for row in entry.rows.values()]
    decision = decide(source, destination, rows, await agent.intentions_default_allow())
    return json_response({"Allowed": decision.allowed}, headers=age_headers(request.reads.barrier))


def _call(request: Request) -> tuple[str, str, str]:
    """Return the source's site or "", the source's service, and the destination that the request's parameters name."""
    pair = []
    for name in ("source", "destination"):
        value = request.query.get(name)
        if not value:
            raise HttpError(500, f"required query parameter '{name}' not set")
        pair.append(_name(name, value))
    return *split_source(pair[0]), pair[1]


def _name(label: str, value: str) -> str:
    """Return a service name without its namespace. Raises HttpError if it has more than one slash."""
    if value.count("/") > 1:
        raise HttpError(500, f"{label} \"{value}\" is invalid: input can contain at most one '/'")
    return without_namespace(value)


def _intention_id(request: Request) -> str:
    return checked_uuid(request.params["intention"], "Intention lookup failed: failed intention lookup")


_INTENTION = Table(
    fields(types.TEXT, "id description source_ns source_name destination_ns destination_name source_type action"),
    fields(types.TEXT, "open_connections"),
    fields(types.TEXT, "source_peer"),
    fields(types.PARTITION, "source_partition destination_partition"),
    fields(types.TEXT_MAP, "meta"),
    fields(types.UNREAD, "permissions jwt"),
    fields(types.UNREAD, "default_addr default_port precedence created_at updated_at hash create_index modify_index"),
)
_NAME_CHARS_MAX = 128
_VALUE_CHARS_MAX = 512
_META_MAX = 64


async def _parse(request: Request, peer: str = "") -> tuple[SetIntention, str]:
    """Return the intention that the body describes, and the ID in it. Raises BadRequest.

    The body's `SourcePeer` must be empty or equal to `peer`.
    """
    body = read_body(request, _INTENTION)
    if body["source_peer"] not in ("", peer):
        raise _refused(
            "SourcePeer needs a service-intentions entry, or PUT /v1/connect/intentions/exact?source=peer:NAME/SERVICE"
            " with the same peer"
        )
    if body["source_type"] not in ("", "consul"):
        raise _refused("SourceType must be set to 'consul'")
    for name in ("source_ns", "destination_ns"):
        if body[name] not in ("", "default"):
            raise _refused(f"{api_name(name)}: {ENTERPRISE}")
    description = body["description"]
    meta = body["meta"]
    if len(description.encode()) > _VALUE_CHARS_MAX:
        raise _refused(f"Description exceeds maximum length {_VALUE_CHARS_MAX}")
    if len(meta) > _META_MAX:
        raise _refused(f"Meta exceeds maximum element count {_META_MAX}")
    for name, value in meta.items():
        if len(name.encode()) > _NAME_CHARS_MAX:
            raise _refused(f'Meta key "{name}" exceeds maximum length {_NAME_CHARS_MAX}')
        if len(value.encode()) > _VALUE_CHARS_MAX:
            raise _refused(f'Meta value for key "{name}" exceeds maximum length {_VALUE_CHARS_MAX}')
    for name in ("default_addr", "default_port"):
        if body[name]:
            request.ignored.append(f"field {api_name(name)}")
    command = SetIntention(body["source_name"], body["destination_name"], body["action"], description, meta)
    if body["jwt"]:
        await _refuse_new_jwt(request, command, body["jwt"])
        request.ignored.append("field JWT")  # it belongs to the whole service-intentions entry
    if body["permissions"] or body["open_connections"]:
        command = await _of_requests(request, command, body)
    return command, body["id"]


async def _of_requests(request: Request, command: SetIntention, body: Mapping[str, object]) -> SetIntention:
    """Return `command` with the L7 permissions and the drain time from the request body. Raises HttpError.

    The fields are validated as a source of a service-intentions entry.
    """
    given = {"Name": command.source or ANY} | {
        name: body[name] for name in ("action", "permissions", "open_connections")
    }
    entry, faults = await decoded_in(
        request, {"Kind": INTENTIONS, "Name": command.destination or "-", "Sources": given}
    )
    if faults:
        raise _refused(*(str(fault).replace("Sources[0].", "") for fault in faults))
    (source,) = entry["Sources"]
    drains = drain_ms(source.get("OpenConnections", ""))
    return replace(command, permissions=source.get("Permissions", ()), drain_ms=drains)


async def _refuse_new_jwt(request: Request, command: SetIntention, jwt: object) -> None:
    """Raise HttpError unless the destination has this JWT requirement, as when a client writes back what it read."""
    if command.action == "deny":
        return
    destination = command.destination or without_namespace(request.query.get("destination"))
    stored = await stored_entry(request, INTENTIONS, destination) if destination else None
    if decode({"Kind": INTENTIONS, "JWT": jwt}).entry.get("JWT") != (stored or {}).get("JWT"):
        raise _refused(f"JWT is refused, because it would not be required: set it in {INTENTIONS}/{destination}")


async def _refuse_ineffective(request: Request, entry: Json) -> None:
    """Raise HttpError if the intention, given as an entry, is new and its restriction cannot work."""
    if faults := await errors_of_write(request, entry, is_new=not is_copy(request)):
        raise _refused(*(_in_api_terms(str(fault)) for fault in faults))


def _in_api_terms(text: str) -> str:
    text = "Destination" + text if text.startswith("Name ") else text
    return text.replace("Sources[0].Name", "SourceName").replace("Sources[0].", "")


def _problem(error: BadRequest) -> str:
    return error.message.removeprefix("Request decode failed: ")


def _refused(*problems: str) -> HttpError:
    return HttpError(500, listed(problems))


async def _set(request: Request, agent: Agent, command: SetIntention) -> str:
    if problems := command.problems():
        raise _refused(*problems)
    if command.action != "allow" and not split_source(command.source)[0]:  # the servers refuse a site in the name
        rule = {"Permissions": command.permissions} if command.permissions else {"Action": command.action}
        await _refuse_ineffective(request, command.entry | {"Sources": ({"Name": command.source, **rule},)})
    try:
        intention_id = str(await agent.servers.write(command, caller=request.caller))
    except BadRequest as e:
        raise _refused(e.message) from None
    except Conflict as e:
        if e.reason is Reason.DUPLICATE_INTENTION:
            raise HttpError(500, e.message) from None
        raise
    if command.action != "allow" or command.permissions:
        request.revoked = SOME_ACCESS
    return intention_id


async def _with_id(request: Request, agent: Agent, wanted: str) -> list[IntentionRow]:
    """Return the intentions with this ID. There is at most one, except in data that an early release stored."""
    return await _rows(request, agent, Intentions(id=wanted))


async def _of_pair(request: Request, agent: Agent, pair: tuple[str, str]) -> list[IntentionRow]:
    """Return the intentions with this source and destination, ignoring case.

    There is at most one, except that early releases could store several whose names differ only in case.
    """
    return await _rows(request, agent, Intentions(pair=pair))


async def _rows(request: Request, agent: Agent, query: Intentions) -> list[IntentionRow]:
    entry = await agent.results.fetch(query, token=request.token)
    return [read_row(IntentionRow, row) for row in entry.rows.values()]


_PAIR = "source destination"
ROUTES = (
    Route("GET", "/v1/connect/intentions", list_intentions, at_servers, query=read_parameters("filter")),
    Route("POST", "/v1/connect/intentions", create, at_servers, query=parameters()),
    Route(
        "GET",
        "/v1/connect/intentions/match",
        match,
        at_servers,
        query=read_parameters("cached by name"),
        repeatable=True,
    ),
    Route(
        "GET",
        "/v1/connect/intentions/check",
        check,
        at_servers,
        query=parameters(f"stale consistent {_PAIR} source-type"),
        repeatable=True,
    ),
    Route("GET", "/v1/connect/intentions/exact", read_exact, at_servers, query=read_parameters(_PAIR)),
    Route("PUT", "/v1/connect/intentions/exact", put_exact, at_servers, query=parameters(_PAIR)),
    Route("DELETE", "/v1/connect/intentions/exact", delete_exact, at_servers, query=parameters(_PAIR)),
    Route("GET", "/v1/connect/intentions/{intention}", read_by_id, at_servers, query=parameters()),
    Route("PUT", "/v1/connect/intentions/{intention}", update_by_id, at_servers, query=parameters()),
    Route("DELETE", "/v1/connect/intentions/{intention}", delete_by_id, at_servers, query=parameters()),
)
