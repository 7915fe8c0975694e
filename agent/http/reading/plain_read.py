"""`PlainRead`, with which a handler declares that its response is one query and one rendering."""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

from rostra.agent.cluster.caching.row_set import Rendering
from rostra.agent.http.routing import JSON_TYPE, Response, text_response
from rostra.server.state.engine.protocols import Query


class PlainRead(Struct, eq=False):
    """The way from the key or name at the end of a path to the response. Pass it to `Reads.answer_plain`.

    If the route `shares_responses`, later requests for other names skip the handler
    (`agent/http/fast_path/first_reads.py`). So unless a request blocks, the handler must use the name for nothing else,
    and must return the response unchanged.
    """

    query_for: Callable[[str], Query[object]]
    view: Rendering  # its `join` must return a small body at once
    missing: str | None = None  # if given, an empty result is a 404 with this text
    headers: dict[str, str] | None = None
    headers_for: Callable[[bytes], dict[str, str]] | None = None  # returns the headers that depend on the body
    on_missing: Callable[[str, int], None] | None = None  # gets the name and index of a 404, unless the request blocks


def rows_response(body: bytes, count: int, missing: str | None, headers: dict[str, str] | None) -> Response:
    """Return the response with a body of `count` rows. `missing` and `headers` are as in `PlainRead`."""
    if missing is not None and not count:
        return text_response(missing, status=404, headers=headers) if missing else Response(404)
    return Response(200, body, {"Content-Type": JSON_TYPE, **(headers or {})})
