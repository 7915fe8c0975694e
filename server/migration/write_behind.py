"""Copies Rostra's keys and locks to Consul while Rostra is the home, and finds the writes that bypassed Rostra.

Keys are written in the order of their last change, each with a compare-and-set against what Consul is known to have.
The marker key stores the index of Rostra up to which everything is copied. With it, a new leader can tell a change
that is not copied yet from one that was made in Consul. Its value ends with the same kind of index for objects.

`server/migration/__init__.py` defines the terms.
"""

import math
import re
from binascii import b2a_base64
from collections.abc import Iterator
from urllib.parse import quote

from rostra.mesh.fields import Json
from rostra.runtime.concurrency.slices import ESSENTIAL, in_slices
from rostra.server.migration.consul import MARKER, TXN_OPERATIONS_MAX, Consul, Unavailable, for_each, key_row
from rostra.server.migration.writer import Writer, log_overwritten
from rostra.server.state.engine.rows import KVRow, SessionRow
from rostra.server.state.key_value.kv import IMPORTED
from rostra.server.state.key_value.lock import ALL_KEYS
from rostra.server.state.tables import Tables
from rostra.wire.methods.migration import DELETED

AUDIT_EVERY_S = 3.0
#: Consul limits a transaction to 512 KiB of JSON. A larger value is written with a request of its own.
_TXN_VALUE_BYTES = 256 << 10
_KEYS_PER_TXN = (TXN_OPERATIONS_MAX - 1) // 3

#: A key and the row that Consul should have, with the holder's ID in Consul. None deletes the key.
Change = tuple[str, KVRow | None]
_NAME = "rostra-stand-in:"
TTL_MS_MIN = 10_000


class WriteBehind:
    """`refused` names the keys and locks that Consul has not accepted."""

    def __init__(self, writer: Writer, consul: Consul) -> None:
        self._writer = writer
        self._node = writer.node
        self._consul = consul
        self.sessions = StandIns(writer, consul)
        self.refused: list[str] = []
        self._theirs: dict[str, KVRow] = {}
        self._is_known = False  # whether `_theirs` was ever read
        self._in_doubt: dict[str, KVRow | None] = {}  # sent, with an unknown outcome
        self._marker_index = 0  # 0: the marker must be taken
        self._markers_written = 0
        self._copied = 0
        self._audit_at = 0.0
        #: The index of Rostra up to which the objects are copied. The next pass stores it in the marker.
        self.objects_copied = 0
        self._objects_marked = 0

    async def copy(self, *, audits: bool = False, overwrites: bool = False) -> None:
        """Copy what differs. With `overwrites`, changes that were made in Consul are not reported, and not kept."""
        try:
            if not self._marker_index:
                await self._take_marker()
                audits = True
            if audits := audits or self._node.clock() >= self._audit_at:
                await self._audit(reports=not overwrites)
            if audits or self._copied < await self._node.read(_keys_index):
                await self._flush()
            if self._objects_marked < self.objects_copied:
                await self._set_marker("cas")
        except BaseException:
            self._marker_index = 0
            raise

    async def read_marker(self) -> int:
        """Update `objects_copied` from the marker, and return its index for keys."""
        reply = await self._consul.request("GET", f"kv/{MARKER}?consistent", accepts=(404,))
        marker = key_row(reply.json()[0]) if reply.status == 200 else KVRow(MARKER, b"")
        if stored := re.search(rb" objects=(\d{1,20})$", marker.value):
            self.objects_copied = max(self.objects_copied, int(stored[1]))
        return marker.flags

    async def _take_marker(self) -> None:
        stored = await self.read_marker()
        self._copied = max(stored, self._node.tables.replaced.rows[IMPORTED])
        await self._set_marker("set")
        await self._writer.confirm()  # so any later writer sets the marker after this one

    async def _set_marker(self, verb: str) -> None:
        self._markers_written += 1  # Consul ignores a write that changes nothing
        self._objects_marked = self.objects_copied
        value = f"{self._node.name} {self._writer.claim} {self._markers_written} objects={self.objects_copied}".encode()
        operation = _operation(verb, KVRow(MARKER, value, self._copied)) | {"Index": self._marker_index}
        self._marker_index = (await self._transact([operation]))[MARKER]

    async def _transact(self, operations: list[Json]) -> dict[str, int]:
        outcome = await self._consul.transact(operations)
        if outcome["Errors"]:
            raise Unavailable(f"Consul has changed meanwhile: {outcome['Errors'][0]['What'][:300]}")
        return {one["KV"]["Key"]: one["KV"]["ModifyIndex"] for one in outcome["Results"]}

    # -- what Consul has ------------------------------------------------------------------------------------------

    async def _audit(self, *, reports: bool) -> None:
        began = self._node.clock()
        await self.sessions.refresh()
        expected = await self._node.read(lambda tables: dict(self._theirs if self._is_known else tables.kv.rows))
        found = {}
        bypassed = []
        async for rows in self._consul.keys():
            for row in rows:
                before = expected.pop(row.key, None)
                is_same = before is not None and before.value == row.value
                found[row.key] = KVRow(row.key, before.value, *row[2:]) if before and is_same else row  # saves memory
                if before != row and self._is_foreign(row.key, before, row):
                    bypassed.append(row.key)
        bypassed += [key for key, before in expected.items() if self._is_foreign(key, before, None)]
        if reports:
            uncertain = {key for key in bypassed if self._may_be_uncopied(key)}
            log_overwritten([f"key {key}" for key in sorted(uncertain)])
            await self._writer.note_bypassed(
                f"key {key}" if key in found else f"{DELETED}key {key}" for key in bypassed if key not in uncertain
            )
        self._theirs = found
        self._is_known = True
        self._in_doubt = {}
        self._audit_at = began + max(AUDIT_EVERY_S, 20 * (self._node.clock() - began))

    def _may_be_uncopied(self, key: str) -> bool:
        """Return whether the previous leader may have left any version of this key in Consul."""
        return not self._is_known and self._node.tables.key_index(key) > self._copied

    def _is_foreign(self, key: str, expected: KVRow | None, found: KVRow | None) -> bool:
        return not (_explains(expected, found) or (key in self._in_doubt and _explains(self._in_doubt[key], found)))

    # -- writing --------------------------------------------------------------------------------------------------

    async def _flush(self) -> None:
        index, own, sessions, holder_ids = await self._node.read(_own_state)
        holders = [sessions[one] for one in holder_ids if self.sessions.id_in_consul(one) is None]
        await for_each(holders, self.sessions.add)
        changes = await self._changes(own)
        delayed = await self._consul.lock_delayed([key for key, row in changes if row and row.session])
        refused = [f"the lock on {key} waits for the end of a lock delay in Consul" for key in sorted(delayed)]
        for batch in _batches([change for change in changes if change[0] not in delayed]):
            refused += await self._write(batch)
        self.refused = refused
        if index > self._copied and not refused:
            self._copied = index
            await self._set_marker("cas")
        await self.sessions.destroy_all_but(sessions)  # after their locks are released, to avoid a lock delay

    async def _changes(self, own: dict[str, KVRow]) -> list[Change]:
        changes: list[Change] = [(key, None) for key in self._theirs.keys() - own.keys()]
        async for rows in in_slices(own.values(), lane=ESSENTIAL):
            for row in rows:
                holder = row.session and (self.sessions.id_in_consul(row.session) or "")
                old = self._theirs.get(row.key)
                if old is None or old.value != row.value or old.flags != row.flags or old.session != holder:
                    changes.append((row.key, row._replace(session=holder)))
        kept = {f"key {MARKER}", *self._writer.bypassed_names}
        changed_at = self._node.tables.key_index
        return sorted(
            (one for one in changes if f"key {one[0]}" not in kept), key=lambda one: (changed_at(one[0]), one[0])
        )

    async def _write(self, batch: list[Change]) -> list[str]:
        """Write a batch, and return Consul's refusals."""
        key, row = batch[0]
        if row is not None and len(row.value) > _TXN_VALUE_BYTES:
            return await self._write_large(row)
        operations: list[Json] = [{"Verb": "check-index", "Key": MARKER, "Index": self._marker_index}]
        for key, row in batch:
            operations += _operations(key, self._theirs.get(key), row)
        self._in_doubt = dict(batch)
        indexes = await self._transact(operations)
        for key, row in batch:
            if row is None:
                del self._theirs[key]
            else:
                self._theirs[key] = row._replace(modify_index=indexes[key])
        return []

    async def _write_large(self, row: KVRow) -> list[str]:
        old = self._theirs.get(row.key)
        if old is None or old.session != row.session:
            await self._write([(row.key, row._replace(value=b""))])
        path = f"kv/{quote(row.key)}"
        self._in_doubt = {row.key: row}
        query = f"?flags={row.flags}&cas={self._theirs[row.key].modify_index}"
        reply = await self._consul.request("PUT", path + query, row.value, accepts=(413,))
        if reply.status != 200:
            return [f"key {row.key} cannot be copied to Consul: {reply.text}"]
        stored = key_row((await self._consul.get(f"{path}?consistent"))[0])
        if stored.value != row.value:
            raise Unavailable(f"Consul has changed meanwhile: key {row.key}")
        self._theirs[row.key] = stored
        return []

    async def copy_lock_delays(self) -> None:
        """Start Rostra's lock delays in Consul, each by destroying a session that holds the lock."""
        left_s = {key: math.ceil(left) for key, left in self._node.lock_timers.running().items() if key != ALL_KEYS}

        async def delay(key: str) -> None:
            old = self._theirs.get(key)
            if old is not None and old.session:
                return
            behavior = "release" if old else "delete"
            session = await self.sessions.create(SessionRow("lock-delay", "", "", left_s[key] * 1000, behavior))
            await self._write([(key, (old or KVRow(key, b""))._replace(session=session.id))])
            await self._consul.put(f"session/destroy/{session.id}")

        await for_each(sorted(left_s.keys() - await self._consul.lock_delayed(list(left_s))), delay)


def _explains(expected: KVRow | None, found: KVRow | None) -> bool:
    """Return whether Consul has what was written. By itself, it releases or deletes the keys of a session that ends."""
    if found is None:
        return expected is None or bool(expected.session)
    if expected is None:
        return bool(found.session) and not found.value  # left by an interrupted `copy_lock_delays`
    return (expected.value, expected.flags) == (found.value, found.flags)


def _operation(verb: str, row: KVRow) -> Json:
    value = b2a_base64(row.value, newline=False).decode()
    return {"Verb": verb, "Key": row.key, "Value": value, "Flags": row.flags, "Session": row.session}


def _operations(key: str, old: KVRow | None, new: KVRow | None) -> Iterator[Json]:
    if old is None:
        yield {"Verb": "check-not-exists", "Key": key}
    else:
        yield {"Verb": "check-index", "Key": key, "Index": old.modify_index}
    if new is None:
        yield {"Verb": "delete", "Key": key}
        return
    if old is not None and old.session not in ("", new.session):
        yield {"Verb": "unlock", "Key": key, "Session": old.session}
    yield _operation("lock" if new.session else "set", new)


def _batches(changes: list[Change]) -> Iterator[list[Change]]:
    batch: list[Change] = []
    size = 0
    for key, row in changes:
        added = 3 * len(key.encode()) + (len(row.value) if row else 0)
        if batch and (size + added > _TXN_VALUE_BYTES or len(batch) == _KEYS_PER_TXN):
            yield batch
            batch = []
            size = 0
        batch.append((key, row))
        size += added
    if batch:
        yield batch


def _keys_index(tables: Tables) -> int:
    return tables.kv_directories.get("", 0)


def _own_state(tables: Tables) -> tuple[int, dict[str, KVRow], dict[str, SessionRow], list[str]]:
    """Return the index of all keys, the keys, the sessions, and the IDs of the sessions that hold locks."""
    return _keys_index(tables), dict(tables.kv.rows), dict(tables.sessions.rows), list(tables.locks_of)


class StandIns:
    """Keeps Consul's sessions in step with Rostra's, while Rostra is the home.

    A session from before the cut-over still exists in Consul, and is renewed there. Consul chooses session IDs itself,
    so a newer session gets a stand-in once it holds a lock. After the way back nobody renews a stand-in. It outlasts
    its session's TTL, so the previous holder has given up before another client can take the lock.

    `server/migration/__init__.py` defines the terms.
    """

    def __init__(self, writer: Writer, consul: Consul) -> None:
        self._writer = writer
        self._node = writer.node
        self._consul = consul
        self._in_consul: dict[str, SessionRow] = {}
        self._stand_ins: dict[str, str] = {}  # by the ID of Rostra's session
        self._renewed: dict[str, float] = {}

    async def refresh(self) -> None:
        found = await self._consul.sessions()
        await self._writer.confirm()  # or these could be the new sessions of clients that have gone back
        self._in_consul = found
        self._stand_ins = {row.name.removeprefix(_NAME): row.id for row in found.values() if row.name.startswith(_NAME)}
        self._renewed = {one: at for one, at in self._renewed.items() if one in found}

    def id_in_consul(self, session_id: str) -> str | None:
        """Return the session that represents one of Rostra's, or None if it needs a stand-in. "" stays ""."""
        return session_id if not session_id or session_id in self._in_consul else self._stand_ins.get(session_id)

    def newer(self) -> int:
        """Count Rostra's sessions that would not survive the way back."""
        own = self._node.tables.sessions.rows
        return len(own) - sum(session_id in own for session_id in self._in_consul)

    async def add(self, session: SessionRow) -> None:
        began = self._node.clock()
        created = await self.create(session)
        self._in_consul[created.id] = created
        self._stand_ins[session.id] = created.id
        self._renewed[created.id] = began

    async def create(self, like: SessionRow) -> SessionRow:
        """Create a session without checks, on the node of the Consul agent that receives the request."""
        ttl_ms = max(like.ttl_ms, TTL_MS_MIN)
        body = {
            "Name": _NAME + like.id,
            "TTL": f"{ttl_ms}ms",
            "LockDelay": f"{like.lock_delay_ms}ms",
            "Behavior": like.behavior,
            "Checks": [],
            "NodeChecks": [],
        }
        return SessionRow((await self._consul.put("session/create", body))["ID"], like.node, ttl_ms=ttl_ms)

    async def renew(self) -> None:
        """Renew after half of the TTL. Consul waits twice the TTL, so each session has more than its TTL left."""
        now = self._node.clock()

        async def renew(session: SessionRow) -> None:
            await self._consul.request("PUT", f"session/renew/{session.id}", accepts=(404,))
            self._renewed[session.id] = now

        due = [
            row
            for row in self._in_consul.values()
            if row.ttl_ms and now - self._renewed.get(row.id, -math.inf) > row.ttl_ms / 2000
        ]
        await for_each(sorted(due, key=lambda row: row.ttl_ms), renew)

    async def destroy_all_but(self, sessions: dict[str, SessionRow]) -> None:
        async def destroy(session_id: str) -> None:
            await self._consul.put(f"session/destroy/{session_id}")
            del self._in_consul[session_id]

        await for_each(sorted(self._in_consul.keys() - set(map(self.id_in_consul, sessions))), destroy)
