"""RPC methods of the KV store."""

from collections.abc import Sequence
from typing import TypedDict

from rostra.wire.methods import ReadMethod, RowFields

PAGE_KEYS_MAX = 1000


class ChangesRequest(TypedDict):
    prefix: str
    cursor: str  # "" to start
    limit: int
    consistent: bool


class ChangesPage(TypedDict):
    changed: Sequence[RowFields]
    deleted: Sequence[str]
    cursor: str
    more: bool
    reset: str  # why the client must discard its copy first, or ""
    is_idle: bool  # the page tells the client nothing new, so a request may wait for the next one
    index: int  # the copy has every change up to this index, unless `more` is set


#: List the readable keys below a prefix that have changed since a cursor.
KV_CHANGES = ReadMethod[ChangesRequest, ChangesPage]("kv.changes")
