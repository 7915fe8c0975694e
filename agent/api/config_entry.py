"""`/v1/config`: read, write and delete configuration entries.

As in Consul, an entry that cannot be decoded is 400, and an invalid one is 500. Both responses list all errors, one per
line.
"""

import re
from functools import cache
from typing import Any

from rostra.agent.api.copied import is_copy
from rostra.agent.api.entries.request_body import body_of, read_table, refuse, rows_of
from rostra.agent.api.entries.validation import check_write
from rostra.agent.api.entries.warnings import warnings_header, warnings_of_entry, warnings_of_writes
from rostra.agent.api.protocol_changes import lost_by_change
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import anybody, at_servers
from rostra.agent.http.errors import HttpError, write
from rostra.agent.http.parameters import parameters, read_parameters
from rostra.agent.http.revocations import SOME_ACCESS
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.agent.views.api_json import Shape
from rostra.mesh import entries
from rostra.mesh.entries import INTENTIONS, KINDS, kind_named, lines, title
from rostra.mesh.fields import (
    ERRORS_MAX,
    Duration,
    Field,
    FieldError,
    Json,
    Many,
    MapOf,
    Number,
    Switch,
    Table,
    Text,
    Type,
)
from rostra.mesh.kinds.parts import TEXT
from rostra.runtime.parsing import filter as filters
from rostra.runtime.parsing.filter import Fields, Kind
from rostra.server.state.engine.rows import ConfigEntryRow, read_row
from rostra.server.state.federation.primary import is_site_entry
from rostra.server.state.mesh.config_entry import ChangeEntries, ConfigEntries, has_peer_sources
from rostra.server.state.mesh.peer_intention import PeerIntentions
from rostra.wire.bounds import check_arguments
from rostra.wire.codec import encode_value
from rostra.wire.errors import BadRequest

#: "allow" or "deny": the default if no intention matches.
DEFAULT_HEADER = "X-Rostra-Default-Intention"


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
    entry, faults = await check_write(request, body_of(request))
    refuse(faults)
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
    return json_response(
        {"Applied": done, "Warnings": await warnings_of_writes(request, agent, command.writes) if done else []}
    )


async def _change(request: Request, agent: Agent, command: ChangeEntries) -> bool:
    """Send the command. If its entries have, or had, sources with a `Peer`, it replaces those too."""
    if not is_copy(request):
        refuse(
            [FieldError(f"the change is refused: {text}") for text in await lost_by_change(rows_of(request), command)]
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
    body = body_of(request)
    given = body.pop("Write", None) or []
    rest = read_table(request, _BESIDE_WRITES, body)
    writes = []
    faults = list[FieldError]()
    for i, one in enumerate(given if isinstance(given, list) else [given]):
        entry, found = await check_write(request, one)
        writes.append(entry)
        faults += [fault._replace(path=("Write", i, *fault.path)) for fault in found]
    refuse(faults[:ERRORS_MAX])
    return ChangeEntries(tuple(writes), rest.get("Delete", ()), rest.get("CAS"))


async def schema(request: Request, agent: Agent) -> Response:
    """Returns the JSON Schema of a kind of entry. Without a kind, it lists the kinds.

    Beyond Consul: Consul has no equivalent.
    """
    kind = request.params["kind"]
    return json_response(entries.schema(kind_named(kind)) if kind else list(KINDS))


def _cas(request: Request, named: str) -> dict[str, int] | None:
    text = request.query.get("cas")
    if request.query.has("cas") and not re.fullmatch(r"[0-9]{1,19}", text):
        raise HttpError(500, f'strconv.ParseUint: parsing "{text[:64]}": invalid syntax: ?cas takes a ModifyIndex')
    return {named: int(text)} if text else None


async def lint(request: Request, agent: Agent) -> Response:
    """Returns the warnings that a write of this entry would get, and writes nothing. An invalid entry gets 400.

    Beyond Consul: Consul checks an entry only when it is written.
    """
    entry, faults = await check_write(request, body_of(request))
    if faults:
        raise BadRequest(lines(faults[:ERRORS_MAX]))
    await request.reads.fetch(ConfigEntries(entry["Kind"], entry["Name"]))  # an unreachable site must not look clean
    return json_response((await warnings_of_entry(request, agent, entry))[:ERRORS_MAX])


ROUTES = (
    Route("PUT", "/v1/config", put, at_servers, query=parameters("cas ns")),
    Route("PUT", "/v1/config/apply", apply, at_servers, query=parameters()),
    Route("POST", "/v1/config/lint", lint, at_servers, query=parameters(), only_reads=True),
    Route("GET", "/v1/config/schema/{kind}", schema, anybody, query=parameters()),
    Route("GET", "/v1/config/{entry}", read, at_servers, query=read_parameters("filter ns")),
    Route("DELETE", "/v1/config/{entry}", delete, at_servers, query=parameters("cas ns")),
)
