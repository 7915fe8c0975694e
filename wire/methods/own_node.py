"""RPC methods with which an agent acts on its own node's catalog rows, authenticated by its node key alone."""

from collections.abc import Sequence
from typing import Literal, TypedDict

from rostra.wire.methods import Method, ReadMethod, RowFields

#: A reported check's name, notes and output are truncated to this length.
CHECK_TEXT_CHARS_MAX = 4096

Table = Literal["nodes", "services", "checks"]


class PageRequest(TypedDict):
    table: Table
    after: str  # the last ID of the previous page, or ""


class FailedCheck(TypedDict):
    id: str
    service_id: str
    status: str
    name: str
    type: str
    notes: str
    output: str


ServiceId = TypedDict("ServiceId", {"service_id": str})

#: Return the next rows in the order of their IDs, each with its ID. The last page is empty.
OWN_ROWS = ReadMethod[PageRequest, Sequence[tuple[str, RowFields]]]("own-node.rows")
#: Make a check's status worse, and return whether the catalog has changed.
OWN_FAIL_CHECK = Method[FailedCheck, bool]("own-node.fail-check")
OWN_DEREGISTER = Method[ServiceId, None]("own-node.deregister")
