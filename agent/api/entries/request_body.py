"""Reads the bodies of requests about configuration entries, and turns their errors into responses."""

from collections.abc import Mapping, Sequence

from rostra.agent.api.site_warnings import Rows
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.http.errors import HttpError
from rostra.agent.http.parameters import note_unknown
from rostra.agent.http.routing import Request
from rostra.mesh.entries import lines
from rostra.mesh.fields import (
    Cursor,
    Decoder,
    FieldError,
    Json,
    Path,
    Table,
    dotted,
)
from rostra.server.state.engine.protocols import Query
from rostra.wire.errors import BadRequest


def body_of(request: Request) -> Json:
    try:
        return request.json_object()
    except BadRequest as error:
        problem = error.message.removeprefix("Request decode failed: ")
        raise BadRequest(f"Bad request: Request decoding failed: {problem}") from None


def rows_of(request: Request) -> Rows:
    async def rows(query: Query[object]) -> Mapping[Key, Row]:
        return (await request.reads.fetch(query)).rows

    return rows


def read_table(request: Request, table: Table, body: Json) -> Json:
    ignored: list[Path] = []
    decoder = Decoder(ignored)
    found: Json = table.read(body, Cursor(decoder))
    note_unknown(request, map(dotted, ignored))
    refuse([fault._replace(is_decoding=True) for fault in decoder.errors])
    return found


def refuse(faults: Sequence[FieldError]) -> None:
    if any(fault.is_decoding for fault in faults):
        raise BadRequest(f"Bad request: Request decoding failed: {lines(faults)}")
    if faults:
        raise HttpError(500, lines(faults))
