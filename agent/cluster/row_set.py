"""The rows of a query result, and the response bodies that are rendered from them.

Cached results (`entries.py`) and watches (`live.py`) are both a `RowSet`. Each row is encoded once and each body is
assembled once per change, in time slices that do not block the event loop.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from typing import Any, Generic

from rostra.agent.cluster.interface import Key, R, Row
from rostra.server.state.rows import WireRow

#: A slice of encoding or filtering ends after so many rows or so long, whichever is first.
SLICE_ROWS = 50
SLICE_S = 0.0005
#: Maximum number of views (filters) cached per row set.
VIEWS_MAX = 64


@dataclass(frozen=True, slots=True, eq=False)
class Rendering:
    """A recipe for turning rows into a response body.

    `keep(key, row)` filters the rows, according to `rules`. `encode(key, row)` returns a row's fragment of the body; an
    empty fragment omits the row. `join` builds the body from the remaining fragments, in key order.

    Renderings with an equal `key` share the body. Renderings with an equal `shape` share the fragments, so a row is
    encoded once per shape and change. If `shape` is None, fragments are not shared.
    """

    shape: Any
    key: Hashable
    encode: Callable[[Key, Row], bytes]
    join: Callable[[list[bytes]], bytes]
    keep: Callable[[Key, Row], bool] | None = None
    rules: tuple[Any, ...] = ()


@dataclass(slots=True, eq=False, repr=False)
class Rendered:
    """A rendered body and its row count. The object is reused as long as the body does not change."""

    body: bytes
    count: int


@dataclass(slots=True, eq=False, repr=False)
class ViewState:
    view: Rendering
    stale: dict[Key, None]  # rows whose part is missing or old
    parts: dict[Key, bytes] = field(default_factory=dict)  # b"" where the row is not in the view
    rendered: Rendered | None = None
    version: int = -1  # of the row set, when `rendered` was made
    task: asyncio.Task[None] | None = None


class RowSet(Generic[R]):
    """The rows of a query result at one index, in key order, and the cached response bodies rendered from them."""

    def __init__(self) -> None:
        self.rows: dict[Key, WireRow[R]] = {}
        self.keys: list[Key] = []
        self.index = 0
        self.version = 0
        self.hides = False  # ACLs hid some rows; for a watch, as of its first result
        self._encoded: dict[Hashable, dict[Key, bytes]] = {}
        self._views: dict[Hashable, ViewState] = {}

    def rendered(self, view: Rendering) -> Rendered | None:
        """Return the cached body for the rendering `view`, or None if it is missing or outdated."""
        state = self._views.get(view.key)
        return state.rendered if state is not None and state.version == self.version else None

    async def render(self, view: Rendering) -> tuple[Rendered, int]:
        """Render the rows as `view` specifies, and return the body and the index of the rows.

        Concurrent callers with the same rendering share one encoding task.
        """
        while True:
            state = self._views.get(view.key)
            if state is None:
                if len(self._views) >= VIEWS_MAX:
                    del self._views[next(iter(self._views))]
                self._adding_view(view.key)
                state = self._views[view.key] = ViewState(view, dict.fromkeys(self.keys))
            if state.version == self.version and state.rendered is not None:
                return state.rendered, self.index
            if state.task is None and len(state.stale) <= SLICE_ROWS:
                self._encode(state, SLICE_ROWS, SLICE_S)
                if not state.stale:
                    return self._join(state), self.index
            if state.task is None:
                state.task = asyncio.create_task(self._encode_in_slices(state), name="render slices")
            task = state.task
            try:
                await asyncio.shield(task)
            finally:
                if task.done() and state.task is task:
                    state.task = None

    async def _encode_in_slices(self, state: ViewState) -> None:
        while state.stale:
            self._encode(state, SLICE_ROWS, SLICE_S)
            if state.stale:
                await asyncio.sleep(0)
        self._join(state)

    def _encode(self, state: ViewState, rows_max: int, seconds_max: float) -> None:
        view = state.view
        rows = self.rows
        parts = state.parts
        stale = state.stale
        shape = self._encoded.setdefault(view.shape, {}) if view.shape is not None else {}
        keep = view.keep
        encode = view.encode
        until = time.perf_counter() + seconds_max
        for _ in range(min(rows_max, len(stale))):
            # `popitem`, not `del`: after `del`, finding each next key would rescan the dict.
            key, _ = stale.popitem()
            try:
                row = rows[key]
                if keep is not None and not keep(key, row):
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
                return

    def _join(self, state: ViewState) -> Rendered:
        parts = state.parts
        kept = [part for part in map(parts.__getitem__, self.keys) if part]
        body = state.view.join(kept)
        if state.rendered is None or (state.rendered.count, state.rendered.body) != (len(kept), body):
            state.rendered = Rendered(body, len(kept))
        state.version = self.version
        self._joined(state)
        return state.rendered

    def forget_view(self, key: Hashable) -> None:
        self._views.pop(key, None)

    def _adding_view(self, key: Hashable) -> None:
        """Hook called before a view is stored. Subclasses override it to account for the view's memory."""

    def _joined(self, state: ViewState) -> None:
        """Hook called after a response body was rendered.

        Subclasses override it to account for the body's memory, and to free the cached encodings of single rows.
        """

    def _forget_rows(self, changed: Iterable[Key], removed: Iterable[Key]) -> None:
        """Invalidate the cached JSON of changed and removed rows."""
        for shape in self._encoded.values():
            for key in changed:
                shape.pop(key, None)
            for key in removed:
                shape.pop(key, None)
        for state in self._views.values():
            for key in changed:
                state.stale[key] = None
            for key in removed:
                state.stale.pop(key, None)
                state.parts.pop(key, None)
