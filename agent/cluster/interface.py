"""`Servers`, the interface through which the agent reaches the servers, and the types of its results.

`agent/cluster/connection/server_link.py` implements the interface over RPC; tests implement it directly on a state
`Store`.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import Any, Literal, NamedTuple, Protocol

from msgspec import Struct

from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.required_permissions import Permission
from rostra.agent.cluster.server_lag import ServerLag
from rostra.server.state.engine.protocols import Command, Query
from rostra.server.state.engine.rows import WireRow
from rostra.wire.caller import ANONYMOUS, Caller
from rostra.wire.errors import RostraError
from rostra.wire.methods import Method, RequestOf, StreamMethod
from rostra.wire.outcome import Outcome

Key = str | tuple[str, ...]
Row = tuple[Any, ...]
Mode = Literal["default", "consistent", "stale"]


#: What a server needs to know of an earlier result to send only its changes: see `wire/reads/fetch.py`.
Base = tuple[int, tuple[int, ...], bool]


class Read(NamedTuple):
    """One read of a batch. With `wants_rules`, the server also sends the ACL rules of the token."""

    query: Query[object]
    token: str
    wants_rules: bool = False
    base: Base | None = None


class ReadAnswer[R](Struct):
    """The result of running a query once. `rows` come in any order.

    `watch_keys` are 64-bit hashes that identify the data that the query read. `hides` is true if ACLs hid some rows.
    `requires` are the permissions with which another token may use the result, or None if no other token may.
    `authorizer` has the rules of the token, if the read asked for them and the server sent them.
    `wire/reads/fetch.py` describes `rows_index` and `token_index`. Unless `gone` is None, `rows` has only the changes
    since the base of the read, and `gone` the keys to remove from it.
    """

    index: int
    watch_keys: tuple[int, ...]
    rows: list[tuple[Key, WireRow[R]]]
    hides: bool = False
    requires: tuple[Permission, ...] | None = None
    authorizer: PolicyAuthorizer | None = None
    rows_index: int | None = None
    token_index: int = 0
    gone: tuple[Key, ...] | None = None


#: The outcome of one read of a batch. None means that the server did not evaluate it, and `Servers.read` is needed.
Fetched = ReadAnswer[Any] | RostraError | None


class Barrier(Struct, frozen=True):
    """A server's reply to a read barrier: the index that a following read must reflect, and the leader status.

    `age_s` is set if the read returned the last known result of an unreachable datacenter, or the agent's own
    because the server `is_behind` (`server_lag.py`).
    """

    index: int
    known_leader: bool
    last_contact_ms: int
    age_s: float | None = None
    is_behind: bool = False


class Delta[R](Struct, frozen=True):
    """One message of a watch: the rows that changed, in any order, and the keys of the removed rows.

    - `full` marks the first message of a complete result, which replaces all rows.
    - `done` is False if the update continues in the next message.
    - `hides` is true if ACLs hid some rows. It is set in the last message of a complete result.
    - `is_resumed` is true if, after a reconnect, the server sent only the rows that differ from those that the agent
      already had. It is set in the first message of a complete result.
    """

    index: int
    full: bool
    done: bool
    watch_keys: tuple[int, ...]
    rows: list[tuple[Key, WireRow[R]]]
    removed: list[Key]
    hides: bool = False
    is_resumed: bool = False


class SickServer(NamedTuple):
    """A server that the agent has found not to be current. `problem` is a sentence that names it."""

    name: str
    problem: str


class Servers(Protocol):
    lag: ServerLag
    #: The hello of the latest connection.
    server_hello: dict[str, object]

    async def write[Result](
        self, command: Command[Result], *, caller: Caller = ANONYMOUS, timeout_s: float = 10.0
    ) -> Result:
        """Apply `command` exactly once, even across leader changes, and return its result. Raises RostraError."""

    def begin_write(self, kind: str, args: Mapping[str, object], caller: Caller, outcome: Outcome) -> bool:
        """Start a write without creating an asyncio task, and deliver its result to `outcome`.

        `kind` and `args` are the command as `encode_value` returns it. Return False if the write was not started; the
        caller must then use `write`.
        """

    async def read[R](self, query: Query[R], *, min_index: int = 0, token: str = "") -> ReadAnswer[R]:
        """Evaluate `query` on a server whose index is at least `min_index`. Raises RostraError."""

    async def fetch(self, mode: Mode, reads: Sequence[Read], first_came: float) -> tuple[Barrier, list[Fetched]]:
        """Run a barrier and evaluate `reads` at its index, in one round trip. Raises NoLeader.

        Return the barrier and the outcomes of the first reads, of at least one. The timeout counts from `first_came`,
        in monotonic seconds. No other task runs between the callbacks of `on_invalidated` and the return.
        """

    def barrier(self, mode: Mode) -> Awaitable[Barrier]:
        """Ask a server for the index that a read in the consistency `mode` must reflect. Raises NoLeader.

        Concurrent callers share one round trip, but a caller never shares a round trip that began before its call.
        """

    def lease_barrier(self) -> Awaitable[Barrier]:
        """Send a default barrier of its own, which the server may delay briefly to share it. Raises RostraError."""

    def barrier_now(self, mode: Mode, *, only_permissions: bool = False) -> Barrier | None:
        """Return a barrier without asking a server, or None if the caller must await `barrier`.

        It returns one only if a barrier that was sent now would succeed, and would report no invalidation that the
        callbacks of `on_invalidated` have not already received. It never calls them. With `only_permissions`, this
        applies only to changes of tokens, so the barrier must not be used for cached rows.
        """

    def watch[R](self, query: Query[R], *, token: str = "") -> AsyncIterator[Delta[R]]:
        """Yield the result of `query`, and then each change, forever. After a reconnect, start again with a full
        result.
        """

    async def call[Request, Reply](
        self,
        method: Method[Request, Reply],
        args: RequestOf[Request],
        *,
        caller: Caller = ANONYMOUS,
        timeout_s: float = 10.0,
        once: bool = False,
    ) -> Reply:
        """Call an RPC method, such as signing a leaf certificate or renewing a session.

        If the connection is lost, the call is retried. With `once`, it is not retried and raises Timeout, because the
        first attempt may have taken effect.
        """

    def download[Request, Reply](
        self, method: StreamMethod[Request, Reply], args: RequestOf[Request], *, caller: Caller = ANONYMOUS
    ) -> AsyncGenerator[bytes]:
        """Stream bytes from a server. Raises Lost if the connection is lost.

        A read with arguments is retried until its first bytes arrive, unless it is meant for this host's server.
        """

    async def upload[Request, Reply](
        self,
        method: StreamMethod[Request, Reply],
        args: RequestOf[Request],
        body: AsyncIterator[bytes],
        *,
        caller: Caller = ANONYMOUS,
    ) -> Reply:
        """Stream `body` to a server and return its reply. After a lost connection, the outcome is unknown."""

    def on_invalidated(self, callback: Callable[[int, frozenset[int] | None], None]) -> None:
        """Register `callback(index, hashes)`, which receives the hashes of the watch keys whose data has changed.

        If `hashes` is None, any data may have changed. The callback is called in order for each barrier reply that
        reports a change, before the callers that wait for that barrier resume.
        """

    @property
    def connected(self) -> bool: ...
