"""The port through which everything in the agent reaches the servers, and the values that cross it.

`agent/cluster/server_link.py` implements it over RPC; tests implement it over a plain `Store`. It knows no HTTP and no
sockets.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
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
    """What a server said when asked 'how new must an answer be now?'."""

    index: int
    known_leader: bool
    last_contact_ms: int


@dataclass(frozen=True, slots=True)
class Delta(Generic[R]):
    """A piece of a watch. `full`: a first answer begins here, drop what you had. `done` False: more of it follows.

    Rows come in any order. `hides`, with `full` and `done`: there are rows that the token may not see.
    `is_resumed`, with `full`: the server has sent only those rows that differ from the last session's.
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
        """The result of applying `command` once, whatever leader changes happen meanwhile. Raises RostraError."""

    def begin_write(self, kind: str, args: dict[str, Any], caller: Caller, outcome: Outcome) -> bool:
        """As `write`, for many small ones: `outcome` is told. False: nothing was begun, `write` has to do it.

        `kind` and `args` are the command as `encode_value` gives it.
        """

    async def read(self, query: Query[R], *, min_index: int = 0, token: str = "") -> ReadAnswer[R]:
        """One evaluation of `query` by a server whose index is at least `min_index`. Raises RostraError."""

    def barrier(self, mode: Mode) -> Awaitable[Barrier]:
        """Shared by requests; a request only joins a barrier that starts after it arrived. Raises NoLeader."""

    def watch(self, query: Query[R], *, token: str = "") -> AsyncIterator[Delta[R]]:
        """A first answer, then changes. Never ends by itself; after a lost session it starts again with full=True."""

    async def call(
        self,
        method: Method[Request, Reply],
        args: RequestOf[Request],
        *,
        caller: Caller = ANONYMOUS,
        timeout_s: float = 10.0,
        once: bool = False,
    ) -> Reply:
        """Something that is not a log entry: sign a leaf, renew a session, ask for the leader.

        After a lost connection it is asked again, unless `once`: then Timeout says that it may have been done.
        """

    def download(
        self, method: StreamMethod[Request, Reply], args: RequestOf[Request], *, caller: Caller = ANONYMOUS
    ) -> AsyncGenerator[bytes, None]:
        """A stream of bytes from a server. Never repeated: where the session is lost, it raises Lost."""

    async def upload(
        self,
        method: StreamMethod[Request, Reply],
        args: RequestOf[Request],
        body: AsyncIterator[bytes],
        *,
        caller: Caller = ANONYMOUS,
    ) -> Reply:
        """Send `body` to a server: what it answers at the end. Where the session is lost, it may or may not be done."""

    def on_touched(self, callback: Callable[[int, frozenset[int] | None], None]) -> None:
        """`callback(index, hashes touched since the last call)`, in order, before the barrier's waiters resume.

        None instead of a set means: forget every cached answer.
        """

    @property
    def connected(self) -> bool: ...
