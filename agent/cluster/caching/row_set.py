"""The rows of a query result, and the response bodies that are rendered from them.

Cached results (`entry.py`) and watches (`live.py`) are both a `RowSet`. Each row is encoded once and each body is
assembled once per change, in time slices that do not block the event loop.
"""

import asyncio
import time
from bisect import bisect_left, insort
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from dataclasses import dataclass, field, replace
from typing import Any

from msgspec import Struct

from rostra.agent.cluster.interface import Key, Row
from rostra.runtime.concurrency.slices import RUN_ITEMS, LargeDict, each_in_slices, in_slices, next_slice
from rostra.runtime.concurrency.tasks import shield
from rostra.server.state.engine.rows import WireRow

#: A slice of encoding or filtering ends after so many rows or so long, whichever is first.
SLICE_ROWS = 50
SLICE_S = 0.0005
#: A body of up to this many rows is joined without a task.
JOIN_ROWS = 256
#: Maximum number of views (filters) cached per row set.
VIEWS_MAX = 64

#: Builds a body from fragments. If there can be many, it is a coroutine function that works in slices.
Join = Callable[[list[bytes]], bytes | Awaitable[bytes]]


class Rendering(Struct, frozen=True, eq=False):
    """A recipe for turning rows into a response body.

    `keep(key, row)` filters the rows, according to `rules`. `encode(key, row)` returns a row's fragment of the body; an
    empty fragment omits the row. `join` builds the body from the remaining fragments, in key order.

    Renderings with an equal `key` share the body. Renderings with an equal `shape` share the fragments, so a row is
    encoded once per shape and change. If `shape` is None, fragments are not shared.
    """

    shape: Any
    key: Hashable
    encode: Callable[[Key, Row], bytes]
    join: Join
    keep: Callable[[Key, Row], bool] | None = None
    rules: tuple[Any, ...] = ()

    async def body_of(self, parts: list[bytes]) -> bytes:
        body = self.join(parts)
        return body if isinstance(body, bytes) else await body


@dataclass(slots=True, eq=False, repr=False)
class Rendered:
    """A rendered body and its row count. The object is reused as long as the body does not change."""

    body: bytes
    count: int


@dataclass(slots=True, eq=False, repr=False)
class ViewState:
    view: Rendering
    unseen: list[Key]  # rows that existed when the view was added, and have no part yet
    stale: dict[Key, None] = field(default_factory=dict)  # rows that have changed or gone since
    parts: dict[Key, bytes] = field(default_factory=dict)  # b"" where the row is not in the view
    rendered: Rendered | None = None
    version: int = -1  # of the row set, when `rendered` was made
    index: int = 0  # likewise
    task: asyncio.Task[None] | None = None
    bytes_used: int = 0  # as an `Entry` has counted it

    def copy(self) -> ViewState:
        return replace(self, unseen=self.unseen.copy(), stale=self.stale.copy(), parts=self.parts.copy(), task=None)


class RowSet[R]:
    """The rows of a query result at one index, in key order, and the cached response bodies rendered from them."""

    #: False if a result's `rows` need `put_in_order`. The rows of a watch have no order, unlike its `keys`.
    is_in_order = True

    def __init__(self) -> None:
        self.rows: dict[Key, WireRow[R]] = {}
        self.keys: list[Key] = []
        self.index = 0
        self.version = 0
        self.hides = False  # ACLs hid some rows; for a watch, as of its first result
        self._encoded: dict[Hashable, dict[Key, bytes]] = {}
        self._views: dict[Hashable, ViewState] = {}
        self._outdated: list[Key] = []  # changed and removed rows whose cached JSON is not invalidated yet

    def __aiter__(self) -> AsyncIterator[tuple[Any, WireRow[R]]]:
        """Iterate in slices over (key, row) in key order, as they are now."""
        keys = self.keys.copy()
        return each_in_slices(zip(keys, map(self.rows.copy().__getitem__, keys)))

    async def put_in_order(self) -> None:
        """Replace `rows` with an equal dict in key order. Rendering does not need this."""
        ordered: dict[Key, WireRow[R]] = LargeDict()
        async for keys in in_slices(self.keys, RUN_ITEMS):
            ordered.update(zip(keys, map(self.rows.__getitem__, keys)))
        self.rows = ordered
        self.is_in_order = True

    def change_rows(self, changed: dict[Key, WireRow[R]], gone: list[Key]) -> None:
        """Add or replace a few rows in place, and remove those with the keys `gone`."""
        for key in gone:
            del self.rows[key]
            del self.keys[bisect_left(self.keys, key)]
        for key in changed:
            if key not in self.rows:
                insort(self.keys, key)
        self.rows.update(changed)

    def take_views(self, earlier: RowSet[R], changed: list[Key]) -> None:
        """Take over the fragments and bodies of an earlier result, whose rows differ only in the keys `changed`."""
        if not earlier._views or len(earlier._outdated) + len(changed) > len(self.rows):
            return  # nothing would be saved
        self.version = earlier.version + bool(changed)
        self._outdated = earlier._outdated + changed
        for key, state in list(earlier._views.items()):
            self._views[key] = earlier._views.pop(key) if state.task is None else state.copy()
        encoded, earlier._encoded = earlier._encoded, {}
        # The fragments of evicted views are not counted as memory, so they must not pile up.
        rendered_rows = sum(state.rendered.count for state in self._views.values() if state.rendered)
        if sum(map(len, encoded.values())) <= rendered_rows + len(self._outdated):
            self._encoded = encoded

    def rendered(self, view: Rendering) -> Rendered | None:
        """Return the cached body for the rendering `view`, or None if it is missing or outdated."""
        state = self._views.get(view.key)
        return state.rendered if state is not None and state.version == self.version else None

    async def render(self, view: Rendering) -> tuple[Rendered, int]:
        """Render the rows as `view` specifies, and return the body and the index of the rows.

        Concurrent callers with the same rendering share one encoding task. The body is at least as new as the call, but
        a watch may have changed again while it was joined.
        """
        wanted = self.version
        while True:
            state = self._views.get(view.key)
            if state is None:
                if len(self._views) >= VIEWS_MAX:
                    self.forget_view(next(iter(self._views)))
                self._adding_view(view.key)
                state = self._views[view.key] = ViewState(view, self.keys.copy())
            if state.version >= wanted and state.rendered is not None:
                return state.rendered, self.index if state.version == self.version else state.index
            if state.task is None and len(self.keys) <= JOIN_ROWS and self._encode_some(state):
                kept = list(filter(None, map(state.parts.__getitem__, self.keys)))
                return await self._join(state, kept, self.version, self.index)
            if state.task is None:
                state.task = asyncio.create_task(self._encode_in_slices(state), name="render slices")
            task = state.task
            try:
                await shield(task)
            finally:
                if task.done() and state.task is task:
                    state.task = None

    async def _encode_in_slices(self, state: ViewState) -> None:
        while not self._encode_some(state):
            await next_slice()
        version = self.version
        index = self.index
        kept: list[bytes] = []
        async for parts in in_slices(map(state.parts.get, self.keys.copy()), RUN_ITEMS):
            kept += filter(None, parts)
        await self._join(state, kept, version, index)

    def _encode_some(self, state: ViewState) -> bool:
        """Bring one slice of the view's parts up to date. Return True if all of them are. Nothing else changes them."""
        if self._outdated and not self._forget_some():
            return False
        view = state.view
        rows = self.rows
        parts = state.parts
        stale = state.stale
        shape = self._encoded.setdefault(view.shape, {}) if view.shape is not None else {}
        keep = view.keep
        encode = view.encode
        unseen = state.unseen
        until = time.perf_counter() + SLICE_S
        for _ in range(min(SLICE_ROWS, len(unseen) + len(stale))):
            # `popitem`, not `del`: after `del`, finding each next key would rescan the dict.
            key = unseen.pop() if unseen else stale.popitem()[0]
            try:
                row = rows.get(key)
                if row is None:
                    parts.pop(key, None)
                elif keep is not None and not keep(key, row):
                    parts[key] = b""
                else:
                    part = shape.get(key)
                    if part is None:
                        # A copy: what orjson returns keeps the 4 KiB that were reserved for it.
                        part = shape[key] = bytes(memoryview(encode(key, row)))
                    parts[key] = part
            except BaseException:
                stale[key] = None  # the next caller tries again
                raise
            if time.perf_counter() > until:
                break
        return not unseen and not stale

    async def _join(self, state: ViewState, kept: list[bytes], version: int, index: int) -> tuple[Rendered, int]:
        """Build and cache the body from the parts that the rows had at `version` and `index`."""
        body = await state.view.body_of(kept)
        rendered = state.rendered
        if rendered is None or (rendered.count, rendered.body) != (len(kept), body):
            rendered = Rendered(body, len(kept))
        if version > state.version:
            state.rendered = rendered
            state.version = version
            state.index = index
            self._joined(state)
        return rendered, index

    def forget_view(self, key: Hashable) -> None:
        self._views.pop(key, None)
        if len(self._encoded) > VIEWS_MAX:  # each tag that clients ask for has its own shape
            for shape in self._encoded.keys() - {state.view.shape for state in self._views.values()}:
                del self._encoded[shape]

    def _adding_view(self, key: Hashable) -> None:
        """Hook called before a view is stored. Subclasses override it to account for the view's memory."""

    def _joined(self, state: ViewState) -> None:
        """Hook called after a response body was rendered.

        Subclasses override it to account for the body's memory, and to free the cached encodings of single rows.
        """

    def _forget_some(self) -> bool:
        """Invalidate the cached JSON of one slice of the `_outdated` rows. Return True if none is left."""
        keys = self._outdated[-SLICE_ROWS:]
        del self._outdated[-SLICE_ROWS:]
        for shape in self._encoded.values():
            for key in keys:
                shape.pop(key, None)
        for state in self._views.values():
            for key in keys:
                if key in state.parts or key in self.rows:
                    state.stale[key] = None
                else:
                    state.stale.pop(key, None)
        return not self._outdated
