"""The agent's `Servers` port over a plain Store: what a server would answer, without a network.

Rows go through msgpack, so they arrive as the plain tuples of the wire. Watches send row deltas. `read_gate` holds
reads back after they were evaluated, `barrier_gate` holds barriers back, `disconnect` loses the session and `reconnect`
starts another one, as the real port does. `refuse` makes the writes, calls and watches of a kind fail.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from typing import Any

import msgpack

from rostra.acl.authorizer import EVERYTHING, Authorizer
from rostra.agent.cluster.interface import Barrier, Delta, Fetched, Mode, Read, ReadAnswer
from rostra.agent.cluster.server_lag import ServerLag
from rostra.server.ca.issue import create_root, sign_leaf
from rostra.server.state.commands import COMMAND_VOCABULARY
from rostra.server.state.engine.evaluation import row_key
from rostra.server.state.engine.watch_keys import watch_key_hash
from rostra.server.state.key_value.lock import ALL_KEYS, about_lock
from rostra.server.state.key_value.session import SessionInfo
from rostra.server.state.key_value.txn import Looks
from rostra.server.state.membership.cluster import Bootstrap, RaiseLevel
from rostra.server.state.mesh.ca import SetRoot
from rostra.server.state.store import Store
from rostra.wire.caller import ANONYMOUS, Caller
from rostra.wire.errors import BadRequest, Denied, NoLeader, RostraError, from_wire
from rostra.wire.feature_level import LEVEL
from rostra.wire.outcome import Outcome
from rostra.wire.reads.fetch import ROWS_MAX
from tests.support.entries import Applied, apply, encode_entry

CLUSTER = "8f1e3539-aec1-4049-8b70-66476138fab1"
TRUST_DOMAIN = f"{CLUSTER}.consul"


def over_the_wire(value: Any) -> Any:
    return msgpack.unpackb(msgpack.packb(value, use_bin_type=True), use_list=False, strict_map_key=False)


class _Watch:
    def __init__(self, query: Any) -> None:
        self.query = query
        self.watch_keys: frozenset[str] = frozenset()
        self.keys: set[Any] = set()  # of the rows that were sent
        self.events: asyncio.Queue[Delta | None] = asyncio.Queue()


class StoreServers:
    def __init__(self, *, chunk_rows: int = 200, has_mesh_ca: bool = False) -> None:
        self.store = Store()
        self.lag = ServerLag()
        self.server_hello: dict[str, object] = {"acls": False}
        self.reads = 0
        self.barriers = 0
        self.watches_started = 0
        self.read_gate: asyncio.Event | None = None
        self.barrier_gate: asyncio.Event | None = None
        self.leader = "127.0.0.1:8300"
        self.last_contact_ms = 0
        self.replies: dict[str, Any] = {}  # kind -> its answer or error, or what makes one of its arguments
        self.begun: list[Caller] = []  # who asked for writes without a task of their own
        self._tasks: set[asyncio.Task[None]] = set()
        self.write_errors: list[Exception | None] = []  # what the next writes raise
        self.asked: list[tuple[str, dict[str, Any]]] = []
        self.written: list[Any] = []
        self.refuse: dict[str, Exception] = {}
        self.reader: Authorizer = EVERYTHING  # the permissions of every read and watch
        self.signed = 0
        self.clock_ahead_s = 0.0
        self.leaf_ttl_s = 72 * 3600
        self._serial = 100
        self._chunk_rows = chunk_rows
        self._connected = True
        self._since: int | None = None
        self._callbacks: list[Callable[[int, frozenset[int] | None], None]] = []
        self._watches: list[_Watch] = []
        self.apply(Bootstrap(CLUSTER, (("id", "s1", "127.0.0.1", "key"),), "dc1", "cert", "key"))
        self.apply(RaiseLevel(LEVEL))
        if has_mesh_ca:
            self.rotate_root()

    # -- for tests ------------------------------------------------------------------------------------------------

    def apply(self, command: Any) -> Any:
        """The result of the command, now. Raises RostraError."""
        entry = encode_entry(command, cluster_id=CLUSTER, at_ms=1_700_000_000_000)
        applied: Applied = apply(self.store, entry)
        self._tell_watches(applied)
        if applied.result[0] == "err":
            raise from_wire(*applied.result[1:])
        return over_the_wire(applied.result[1])

    def rotate_root(self) -> None:
        self._serial += 1
        root, key_pem = create_root(TRUST_DOMAIN, int(time.time() * 1000), self._serial)
        self.apply(SetRoot(root, key_pem))

    def rows(self, query: Any) -> dict[Any, Any]:
        """The present answer to `query`."""
        return dict(self.store.evaluate(query).rows())

    def disconnect(self) -> None:
        self._connected = False
        self.lag.heard(time.monotonic(), False, 0)

    def reconnect(self) -> None:
        """Another session: everything cached is forgotten and watches start again."""
        self._connected = True
        self.lag.heard(time.monotonic(), True, 0)
        self._since = None
        for watch in list(self._watches):
            watch.events.put_nowait(None)

    # -- the port -------------------------------------------------------------------------------------------------

    async def write(self, command: Any, *, caller: Caller = ANONYMOUS, timeout_s: float = 10.0) -> Any:
        await asyncio.sleep(0)
        self._check(command.kind)
        error = self.write_errors.pop(0) if self.write_errors else None
        if error is not None:
            raise error
        self.written.append(command)
        return self.apply(command)

    def begin_write(self, kind: str, args: dict[str, Any], caller: Caller, outcome: Outcome) -> bool:
        if not self._connected:
            return False
        self.begun.append(caller)

        async def write() -> None:
            try:
                outcome.set_result(await self.write(COMMAND_VOCABULARY.decode(kind, args), caller=caller))
            except RostraError as e:
                outcome.set_exception(e)

        task = asyncio.get_running_loop().create_task(write())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return True

    async def read(self, query: Any, *, min_index: int = 0, token: str = "") -> ReadAnswer:
        self._check()
        self.reads += 1
        answer = self._answer(query)
        if self.read_gate is not None:
            await self.read_gate.wait()
        return answer

    async def fetch(self, mode: Mode, reads: Any, first_came: float) -> tuple[Barrier, list[Fetched]]:
        barrier = await self.barrier(mode)
        return barrier, [await self._fetch_one(read) for read in reads]

    async def _fetch_one(self, read: Read) -> Fetched:
        """Answer without suspending. A large result, or any while there is a `read_gate`, is left to `read`."""
        try:
            if self.read_gate is not None or self.store.evaluate(read.query).rows_if_few(ROWS_MAX) is None:
                return None
            return await self.read(read.query, token=read.token)
        except RostraError as e:
            return e if isinstance(e, Denied) else None

    def barrier_now(self, mode: Mode, *, only_permissions: bool = False) -> Barrier | None:
        return None

    async def lease_barrier(self) -> Barrier:
        return await self.barrier("default")

    async def barrier(self, mode: Mode) -> Barrier:
        self._check()
        self.barriers += 1
        await asyncio.sleep(0)
        if self.barrier_gate is not None:
            await self.barrier_gate.wait()
        self._check()
        index = self.store.index
        touched = None if self._since is None else self.store.invalidated_since(self._since)
        self._since = index
        for callback in self._callbacks:
            callback(index, touched)
        return Barrier(index, True, self.last_contact_ms)

    async def watch(self, query: Any, *, token: str = "") -> AsyncIterator[Delta]:
        watch = _Watch(query)
        self.watches_started += 1
        self._watches.append(watch)
        try:
            while True:
                while not self._connected:
                    await watch.events.get()
                self._check(query.kind)
                evaluation = self.store.evaluate(query, self.reader)
                watch.watch_keys = frozenset(evaluation.watch_keys)
                watch_keys = tuple(map(watch_key_hash, evaluation.watch_keys))
                rows = list(over_the_wire([(key, row) for key, row in evaluation.rows()]))
                watch.keys = {key for key, _ in rows}
                full = True
                while full or rows:
                    chunk = rows[: self._chunk_rows]
                    rows = rows[self._chunk_rows :]
                    yield Delta(evaluation.index, full, not rows, watch_keys, chunk, [])
                    full = False
                while (delta := await watch.events.get()) is not None:
                    if query.kind in self.refuse:
                        raise self.refuse[query.kind]
                    yield delta
        finally:
            self._watches.remove(watch)

    async def call(
        self,
        kind: str,
        args: dict[str, Any],
        *,
        caller: Caller = ANONYMOUS,
        timeout_s: float = 10.0,
        once: bool = False,
    ) -> Any:
        self._check()
        self.asked.append((kind, args))
        self._check(kind)
        if kind in self.replies:
            said = self.replies[kind]
            said = said(args) if callable(said) else said
            if isinstance(said, Exception):
                raise said
            return over_the_wire(said)
        if kind == "connect.sign":
            return self._sign(args)
        if kind == "status.leader":
            return self.leader
        if kind == "status.peers":
            return (self.leader,)
        if kind == "session.renew":
            rows = self.store.evaluate(SessionInfo(args["id"])).rows()
            return over_the_wire(rows[0][1]) if rows else None
        if kind == "lock.why":
            closed = self.store.tables.closed_locks
            row = closed.get(args["key"]) or closed.get(ALL_KEYS)
            timers = {"ends_in_ms": 26_500, "closed_ms": row.closed_ms if row else 0}
            slots = {"closed_slots": self.store.tables.closed_slots.get(args["key"], [])}
            return over_the_wire({**about_lock(self.store.tables, args["key"]), **timers, **slots})
        if kind == "txn.read":
            outcome = Looks(over_the_wire(args["parts"])).outcome(self.store.tables)
            return over_the_wire({"outcome": outcome, "known_leader": True, "last_contact_ms": self.last_contact_ms})
        if kind.startswith("own-node."):  # refused: only a real server knows the node by its key
            raise BadRequest(f"unknown act {kind}")
        raise AssertionError(kind)

    async def download(self, kind: str, args: dict[str, Any], *, caller: Caller = ANONYMOUS) -> AsyncGenerator[bytes]:
        answer = await self.call(kind, args)
        for piece in answer if isinstance(answer, tuple) else (answer,):
            yield piece

    async def upload(
        self, kind: str, args: dict[str, Any], body: AsyncIterator[bytes], *, caller: Caller = ANONYMOUS
    ) -> Any:
        return await self.call(kind, {**args, "body": b"".join([piece async for piece in body])})

    def on_invalidated(self, callback: Callable[[int, frozenset[int] | None], None]) -> None:
        self._callbacks.append(callback)

    @property
    def connected(self) -> bool:
        return self._connected

    def _check(self, kind: str = "") -> None:
        if not self._connected:
            raise NoLeader
        if kind in self.refuse:
            raise self.refuse[kind]

    def _answer(self, query: Any) -> ReadAnswer:
        evaluation = self.store.evaluate(query, self.reader)
        rows = list(over_the_wire(evaluation.rows()))
        watch_keys = tuple(map(watch_key_hash, evaluation.watch_keys))
        return ReadAnswer(evaluation.index, watch_keys, rows, hides=evaluation.hides)

    def _sign(self, args: dict[str, Any]) -> dict[str, Any]:
        self.signed += 1
        self._serial += 1
        root = next(r for r in self.store.tables.roots.rows.values() if r.active)
        key_pem = self.store.secret(f"root:{root.id}") or ""
        uri = f"spiffe://{TRUST_DOMAIN}/ns/default/dc/dc1/svc/{args['service']}"
        now_ms = int((time.time() + self.clock_ahead_s) * 1000)
        leaf = sign_leaf(
            root, key_pem, args["csr_pem"], uri=uri, now_ms=now_ms, serial=self._serial, ttl_s=self.leaf_ttl_s
        )
        return {
            "cert_pem": leaf.cert_pem,
            "serial": leaf.serial_hex,
            "valid_after_ms": leaf.valid_after_ms,
            "valid_before_ms": leaf.valid_before_ms,
            "root_id": root.id,
            "uri": leaf.uri,
        }

    def _tell_watches(self, applied: Applied) -> None:
        for watch in self._watches:
            keys = dict.fromkeys(key for watch_key, key in applied.invalidated if watch_key in watch.watch_keys)
            if not keys or not self._connected:
                continue
            view = self.store.view()
            evaluation = self.store.evaluate(watch.query, self.reader)
            now = dict.fromkeys(evaluation.keys)
            keys = dict.fromkeys(key and row_key(evaluation.query, key) for key in keys)
            if any(watch_key in evaluation.view.broad_keys for watch_key, _ in applied.invalidated):
                keys[None] = None
            watch.watch_keys = frozenset(evaluation.watch_keys)
            rows = []
            removed = []
            for key in keys if None not in keys else [*now, *watch.keys.difference(now)]:
                row = evaluation.query.row(view, key) if key in now else None
                if row is None or not watch.query.visible(self.reader, key, row):
                    watch.keys.discard(key)
                    removed.append(over_the_wire(key))
                else:
                    watch.keys.add(key)
                    rows.append(over_the_wire((key, row)))
            watch.events.put_nowait(
                Delta(applied.index, False, True, tuple(map(watch_key_hash, watch.watch_keys)), rows, removed)
            )
