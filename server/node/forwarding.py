"""Forwards requests to the leader, and retries them while the leader is unknown or changes.

All forwarding goes through one `Forwarder`. `Forwarder.route` decides where a request is sent. The three kinds of
request differ in how they are retried:

- A write (`Write`) is retried with the same client ID and sequence number (its `Origin`), so the state machine applies
  it only once. If an attempt may have been applied, the outcome stays unknown until a later attempt returns a result.
- An RPC method (`Forwarder.call`) must be idempotent. Its outcome is unknown if the last attempt got no response.
- A read barrier (`Forwarder.catch_up`) waits until this server has applied the leader's read index. It changes
  nothing, so its outcome is never unknown.

NoLeader means "not done", and Timeout means "outcome unknown".
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine
from typing import Protocol

from msgspec import Struct

from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.runtime.observability import conditions
from rostra.server.node.feature_gate import ClusterLevel
from rostra.server.raft.log import RaftLog
from rostra.server.state.engine.dedup import Result
from rostra.server.state.required_level import NEEDS
from rostra.server.state.store import StoreLookups
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, NoLeader, RostraError, Timeout, from_wire, overloaded
from rostra.wire.methods import Method, RequestOf
from rostra.wire.progress import postponed
from rostra.wire.reasons import Reason
from rostra.wire.rpc import Lost, RpcClient

#: How long a request waits for a leader before it is refused (Consul's rpc_hold_timeout).
HOLD_S = 7.0
#: The retry interval of waiting writes. The connection to the leader can come back without a leader change.
RETRY_S = 0.1
#: The error message of a write whose outcome is unknown.
UNKNOWN = "the leader was lost before it responded: the write may or may not have been done"
_LATE = "the leader has not applied it in time: the write may or may not have been done"
LARGE_WRITE = "it is still applying a large write; retry later"
_NO_LEADER = NoLeader().message, Reason.NONE

#: Identifies a write for deduplication: (client id, sequence, first outstanding sequence).
Origin = tuple[str, int, int]
#: Starts a task that the server owns. Raises RostraError if the server is stopping.
Spawn = Callable[[Coroutine[object, object, object]], asyncio.Task[object]]


class Node(Protocol):
    """The part of `ServerNode` that forwarding uses."""

    clock: Callable[[], float]
    counts: dict[str, int]
    forwarder: Forwarder
    level: ClusterLevel
    peer: Callable[[str], RpcClient | None]
    raft: RaftLog | None
    store: StoreLookups

    @property
    def is_leader(self) -> bool: ...

    @property
    def leader_id(self) -> str | None: ...

    async def leader_index(self, mode: str) -> int: ...

    def leader_index_now(self, mode: str) -> int | None: ...

    def leads_with_backlog(self) -> bool: ...

    def append(
        self,
        outcome: Write,
        origin: Origin,
        kind: str,
        args: dict[str, object],
        actor: str,
        source: str,
        caller: Caller | None,
    ) -> None: ...


class _RetryRule(Struct, frozen=True):
    """The errors after which a request is retried, and the longest pause between attempts."""

    unknown: tuple[type[Exception], ...]  # the attempt may have taken effect
    not_done: tuple[type[Exception], ...]
    pause_s: float


_METHOD = _RetryRule(unknown=(Lost, TimeoutError), not_done=(NoLeader,), pause_s=0.05)
_BARRIER = _RetryRule(unknown=(), not_done=(NoLeader, Timeout), pause_s=0.1)


class Forwarder:
    """Runs a request on the leader, whether that is this server or another."""

    def __init__(self, node: Node, spawn: Spawn) -> None:
        self._node = node
        self._spawn = spawn
        self._loop = asyncio.get_running_loop()
        self._leader_changed = asyncio.Event()
        self._index_calls: list[asyncio.Future[int]] = []  # at most one for each consistency mode
        self._waiting: dict[Write, None] = {}
        self._retry_task: asyncio.Task[object] | None = None
        self._is_retry_scheduled = False
        #: When this server last applied a part of a large write.
        self.progress_at = -math.inf

    @property
    def is_progressing(self) -> bool:
        """True if there is a leader, which may still be applying a large write that has just made progress here."""
        return self._node.clock() < self.progress_at + HOLD_S and self._node.leader_id is not None

    def left_s(self, deadline: float) -> float:
        """Return the time until a request's deadline, which the progress of a large write postpones."""
        return postponed(deadline, self.progress_at + HOLD_S) - self._node.clock()

    def route(self) -> RpcClient | None:
        """Return the connection to the leader, or None if there is none. The connection may have just closed."""
        leader_id = self._node.leader_id
        return self._node.peer(leader_id) if leader_id else None

    def leader_changed(self) -> None:
        """Retry all waiting requests without further delay."""
        self._leader_changed.set()
        self._leader_changed = asyncio.Event()
        for call in self._index_calls:
            _abandon(call)
        if self._waiting and not self._is_retry_scheduled:
            self._is_retry_scheduled = True
            self._loop.call_soon(self._retry_writes)

    def no_leader(self) -> NoLeader:
        """Return a NoLeader error that explains why this server knows no leader."""
        raft = self._node.raft
        if raft is None:
            return NoLeader(
                "No cluster leader: this server has not joined a cluster yet; use the agent of a server that has"
            )
        if not raft.suffrage:
            return NoLeader(
                "No cluster leader: this server was removed from the cluster; use the agent of a current server"
            )
        return NoLeader("No cluster leader")

    # -- RPC methods and read barriers ------------------------------------------------------------------------

    async def call[Request, T](
        self,
        method: Method[Request, T],
        args: RequestOf[Request],
        caller: Caller | None,
        handle: Callable[[], T | Awaitable[T]],
        *,
        timeout_s: float,
        early: Callable[[], T | None] | None = None,
    ) -> T:
        """Run an idempotent RPC method on the leader and return its reply.

        If this server leads, it confirms its leadership and calls `handle`, a plain or an async function. Otherwise
        each forwarded attempt may take `timeout_s`. Raises the method's own error, NoLeader if no leader was found, or
        Timeout if the leader did not respond.

        A new leader must first apply the writes of earlier terms. If one is large, it calls `early` meanwhile, which
        returns the reply, or None to wait.
        """

        async def locally() -> T:
            if self._node.leader_index_now("default") is None:
                if early is not None and self._node.leads_with_backlog() and (early_reply := early()) is not None:
                    return early_reply
                await self._node.leader_index("default")
            reply = handle()
            return await reply if isinstance(reply, Awaitable) else reply

        async def remotely(leader: RpcClient) -> T:
            async with asyncio.timeout(timeout_s):
                reply: T = await leader.call("act", method, args, on_behalf_of(caller))
            return reply

        def give_up(is_unknown: bool) -> RostraError:
            if is_unknown:
                return Timeout(f"{method}: the leader did not respond; it may or may not have been done")
            return self.no_leader()

        return await self._forward(_METHOD, self._node.clock() + HOLD_S, locally, remotely, give_up)

    async def catch_up(self, raft: RaftLog, mode: str) -> None:
        """Get the leader's read index for a consistency mode and wait until it is applied here. Raises NoLeader."""
        node = self._node
        deadline = node.clock() + HOLD_S

        async def apply(index: int) -> None:
            await raft.wait_applied(index, max(0.05, self.left_s(deadline)))

        async def locally() -> None:
            await apply(await node.leader_index(mode))

        async def remotely(leader: RpcClient) -> None:
            await apply(await self._while_leader(leader.call("index", mode), deadline))

        def give_up(is_unknown: bool) -> RostraError:
            return overloaded(LARGE_WRITE) if self.is_progressing else NoLeader()

        await self._forward(_BARRIER, deadline, locally, remotely, give_up)

    async def _forward[T](
        self,
        rule: _RetryRule,
        deadline: float,
        locally: Callable[[], Awaitable[T]],
        remotely: Callable[[RpcClient], Awaitable[T]],
        give_up: Callable[[bool], RostraError],
    ) -> T:
        """Retry a request until it succeeds or the deadline passes.

        At the deadline, raise `give_up(is_unknown)`, where `is_unknown` says whether the last attempt may have taken
        effect.
        """
        while True:
            is_unknown = False
            try:
                if self._node.is_leader:
                    return await locally()
                if (leader := self.route()) is not None:
                    return await remotely(leader)
            except rule.unknown:
                is_unknown = True
            except rule.not_done:
                pass
            left_s = self.left_s(deadline)
            if left_s <= 0:
                raise give_up(is_unknown)
            await wait_at_most(min(left_s, rule.pause_s), self._leader_changed.wait())

    async def _while_leader(self, call: asyncio.Future[int], deadline: float) -> int:
        """Await the leader's reply to a request for its read index.

        Raises NoLeader at the deadline. Also raises NoLeader as soon as the leader changes, because the old leader may
        never respond.
        """
        timer = self._loop.call_later(max(0.0, self.left_s(deadline)), _abandon, call)
        self._index_calls.append(call)
        try:
            return await call
        finally:
            timer.cancel()
            self._index_calls.remove(call)
            del call, timer  # break the cycle future -> exception -> traceback -> this frame

    # -- writes, which share one task because they are the fast path ------------------------------------------

    def hold(self, write: Write) -> None:
        """Add `write` to the waiting writes, which are retried periodically and on each leader change.

        Raises RostraError if the server is stopping.
        """
        if self._retry_task is None or self._retry_task.done():
            self._retry_task = self._spawn(self._retry_periodically())
        self._waiting[write] = None

    def release(self, write: Write) -> None:
        self._waiting.pop(write, None)

    def _retry_writes(self) -> None:
        self._is_retry_scheduled = False
        for write in list(self._waiting):
            if write in self._waiting:
                with conditions.contain("write forwarding"):
                    write.retry()

    async def _retry_periodically(self) -> None:
        while self._waiting:
            await asyncio.sleep(RETRY_S)
            self._retry_writes()


class Write:
    """A write in flight, from an agent or from this server. Exactly one of `completed` and `failed` is called.

    `completed` gets the state machine's result. `failed` gets NoLeader if the write was certainly not applied, Timeout
    if it may have been or may still be, and any other error if it was refused before it reached the Raft log.
    """

    __slots__ = (
        "_call",
        "_node",
        "_refusal",
        "_sent_to",
        "actor",
        "args",
        "caller",
        "deadline",
        "is_unknown",
        "kind",
        "origin",
        "source",
    )

    def __init__(
        self,
        node: Node,
        origin: Origin,
        kind: str,
        args: dict[str, object],
        actor: str,
        source: str,
        caller: Caller | None,
        hold_s: float = HOLD_S,
    ) -> None:
        """Prepare a write. `origin` identifies it for deduplication, and must be valid (see `origin_in` in
        rpc/arguments.py).

        `caller` is None for a server's own write. `hold_s` limits how long the write is retried.
        """
        self._node = node
        self.origin = origin
        self.kind = kind
        self.args = args
        self.actor = actor
        self.source = source
        self.caller = caller
        self.deadline = node.clock() + hold_s
        self.is_unknown = False  # an earlier attempt may have been applied
        self._refusal = _NO_LEADER  # why the last attempt failed
        self._sent_to: str | None = None  # the id of the server that `_call` went to
        self._call: asyncio.Future[Result] | None = None

    def completed(self, result: Result) -> None:
        raise NotImplementedError

    def failed(self, error: RostraError) -> None:
        raise NotImplementedError

    def submit(self) -> None:
        """Make the first attempt. Raises the command decoder's errors for malformed arguments."""
        if type(self.args) is not dict:  # refuse now, instead of first waiting for a leader
            raise BadRequest(f"{self.kind}: the fields must be a map, not {type(self.args).__name__}")
        self._node.counts["writes"] += 1
        self._attempt()

    def _attempt(self) -> None:
        node = self._node
        if node.is_leader:
            try:
                node.append(self, self.origin, self.kind, self.args, self.actor, self.source, self.caller)
            except RostraError as e:
                self.set_exception(e)
            return
        leader = node.forwarder.route()
        if leader is None or not leader.open:
            self._wait()
            return
        if self.kind in NEEDS and (needed := NEEDS.level(self.kind, self.args)) > leader.level:
            self.set_exception(node.level.too_early(self.kind, needed))  # the leader's version lacks this command
            return
        node.counts["writes_forwarded"] += 1
        self._sent_to = node.leader_id
        arguments = (self.origin, self.kind, self.args, self.actor, self.source)
        self._call = leader.call("propose", *arguments, on_behalf_of(self.caller))
        self._call.add_done_callback(self._on_response)
        node.forwarder.hold(self)

    # -- the `Outcome` protocol, through which the Raft log and `_on_response` report an attempt -------------------

    def done(self) -> bool:
        return False

    def set_result(self, result: Result) -> None:
        self.completed(result)

    def set_exception(self, error: BaseException) -> None:
        if isinstance(error, NoLeader):
            self._wait((error.message, error.reason))
        elif isinstance(error, Timeout) or not isinstance(error, RostraError):
            self.is_unknown = True
            self._wait()
        elif self.is_unknown:  # this attempt was refused, but an earlier one may have been applied
            self.failed(Timeout(UNKNOWN))
        else:
            self.failed(error)

    def _on_response(self, call: asyncio.Future[Result]) -> None:
        if self._call is not call:
            return  # an abandoned attempt
        self._node.forwarder.release(self)
        self._call = None
        error = call.exception()
        if error is None:
            self.completed(call.result())
        else:
            may_be_applied = isinstance(error, Lost) and error.was_sent
            self.set_exception(Timeout(UNKNOWN) if may_be_applied else error)

    def _wait(self, refusal: tuple[str, Reason] = _NO_LEADER) -> None:
        """Queue the write for a retry. If its deadline has passed, fail the write instead.

        The error is Timeout if an earlier attempt may have been applied. Otherwise it is NoLeader, with the message and
        reason in `refusal`.
        """
        node = self._node
        self._refusal = refusal
        if node.forwarder.left_s(self.deadline) > 0:
            try:
                node.forwarder.hold(self)
                return
            except RostraError:
                pass  # this server is stopping
        self.failed(Timeout(UNKNOWN) if self.is_unknown else NoLeader(*refusal))

    def retry(self) -> None:
        """Send the write again, unless an attempt is still pending at the current leader. Fail the write at its
        deadline.
        """
        node = self._node
        if self._call is not None:
            if node.forwarder.left_s(self.deadline) > 0 and node.leader_id == self._sent_to:
                return
            # Time is up, or the server that got the write no longer leads and may never respond.
            call, self._call = self._call, None
            call.cancel()
            self.is_unknown = True
            if node.leader_id == self._sent_to:
                node.forwarder.release(self)
                self.failed(Timeout(_LATE))
                return
        node.forwarder.release(self)
        if node.forwarder.left_s(self.deadline) <= 0:
            self.failed(Timeout(UNKNOWN) if self.is_unknown else NoLeader(*self._refusal))
            return
        try:
            self._attempt()
        except (TypeError, ValueError, LookupError) as e:
            self.failed(BadRequest(f"malformed arguments: {type(e).__name__}: {e}"))


class AwaitedWrite(Write):
    """A write that reports its value or its error to a future."""

    __slots__ = ("_future",)

    def start(self) -> asyncio.Future[object]:
        """Submit the write, and return a future for its value or error."""
        self._future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self.submit()
        return self._future

    def completed(self, result: Result) -> None:
        if self._future.done():
            return
        if result[0] == "ok":
            self._future.set_result(result[1])
        else:
            self._future.set_exception(from_wire(*result[1:]))

    def failed(self, error: RostraError) -> None:
        if not self._future.done():
            self._future.set_exception(error)


def on_behalf_of(caller: Caller | None) -> dict[str, str] | None:
    """Return the last argument of a request to another server, which identifies the original caller."""
    return None if caller is None else caller.packed()


def _abandon(call: asyncio.Future[int]) -> None:
    if not call.done():
        call.set_exception(NoLeader())
