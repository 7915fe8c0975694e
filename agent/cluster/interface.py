"""`Servers`, the interface through which the agent reaches the servers, and the values that cross it.

`agent/cluster/server_link.py` implements it over RPC; tests implement it over a plain `Store`.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, Generic, Literal, Protocol, TypeVar

from rostra.server.state.protocols import Command, Query
from rostra.server.state.rows import WireRow
from rostra.wire.caller import ANONYMOUS, Caller
from rostra.wire.methods import Method, Reply, Request, RequestOf, StreamMethod
from rostra.wire.outcome import Outcome

Key = str | tuple[str, ...]
Row = tuple[Any, ...]
Mode = Literal["default", "consistent", "stale"]
Result = TypeVar("Result")
R = TypeVar("R", covariant=True)


@dataclass(frozen=True, slots=True)
class ReadAnswer(Generic[R]):
    """One evaluation of a query. `rows` come in any order; `watch_keys` are the 64-bit hashes of its read set.

    `hides`: there are rows that the token may not see.
    """

    index: int
    watch_keys: tuple[int, ...]
    rows: list[tuple[Key, WireRow[R]]]
    hides: bool = False


@dataclass(frozen=True, slots=True)
class Barrier:
    """A server's reply to a barrier: the index that a read must reflect, and the server's leader status."""

    index: int
    known_leader: bool
    last_contact_ms: int


@dataclass(frozen=True, slots=True)
class Delta(Generic[R]):
    """One message of a watch. `full` starts a complete result that replaces all rows; `done` is False if more follows.

    Rows come in any order. `hides` (with `full` and `done`): ACLs hid some rows. `is_resumed` (with `full`): the server
    sent only the rows that differ from those of the previous connection.
    """

    index: int
    full: bool
    done: bool
    watch_keys: tuple[int, ...]
    rows: list[tuple[Key, WireRow[R]]]
    removed: list[Key]
    hides: bool = False
    is_resumed: bool = False


class Servers(Protocol):
    async def write(self, command: Command[Result], *, caller: Caller = ANONYMOUS, timeout_s: float = 10.0) -> Result:
        """Apply `command` exactly once, even across leader changes, and return its result. Raises RostraError."""

    def begin_write(self, kind: str, args: Mapping[str, object], caller: Caller, outcome: Outcome) -> bool:
        """Start a write without a task, and deliver its result to `outcome`. If this returns False, use `write`.

        `kind` and `args` are the command as `encode_value` returns it.
        """

    async def read(self, query: Query[R], *, min_index: int = 0, token: str = "") -> ReadAnswer[R]:
        """Evaluate `query` on a server whose index is at least `min_index`. Raises RostraError."""

    def barrier(self, mode: Mode) -> Awaitable[Barrier]:
        """Return the index that a read in `mode` must reflect. Raises NoLeader.

        Requests share barriers, but only those that start after the request arrived.
        """

    def watch(self, query: Query[R], *, token: str = "") -> AsyncIterator[Delta[R]]:
        """Yield the result of `query`, then its changes, forever. After a reconnect it restarts with full=True."""

    async def call(
        self,
        method: Method[Request, Reply],
        args: RequestOf[Request],
        *,
        caller: Caller = ANONYMOUS,
        timeout_s: float = 10.0,
        once: bool = False,
    ) -> Reply:
        """Call an RPC method, such as signing a leaf certificate or renewing a session.

        After a lost connection the call is retried. With `once`, Timeout is raised instead: it may have taken effect.
        """

    def download(
        self, method: StreamMethod[Request, Reply], args: RequestOf[Request], *, caller: Caller = ANONYMOUS
    ) -> AsyncGenerator[bytes, None]:
        """Stream bytes from a server. Raises Lost if the connection is lost; it is never retried."""

    async def upload(
        self,
        method: StreamMethod[Request, Reply],
        args: RequestOf[Request],
        body: AsyncIterator[bytes],
        *,
        caller: Caller = ANONYMOUS,
    ) -> Reply:
        """Stream `body` to a server and return its reply. After a lost connection, the outcome is unknown."""

    def on_invalidated(self, callback: Callable[[int, frozenset[int] | None], None]) -> None:
        """Register `callback(index, hashes)` for invalidated watch keys. None instead of hashes invalidates all.

        It is called in order, before the barrier's waiters resume.
        """

    @property
    def connected(self) -> bool: ...
