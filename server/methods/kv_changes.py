"""Finds the keys below a prefix that have changed since a client's cursor, from their indexes and tombstones.

A server keeps nothing about a client, so a cursor is valid at every server. The client reads in *passes*. A pass lists,
in key order and in pages, the current state of each key that has changed since the previous pass began. A key that
changes behind the position of a pass is therefore in the next one.
"""

import base64
from collections.abc import AsyncIterator
from functools import partial
from hashlib import blake2b
from itertools import islice
from typing import NamedTuple

import msgpack

from rostra.acl.authorizer import Authorizer
from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.runtime.concurrency.slices import next_slice
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import Arguments, handle, method_table
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.rows import KVRow
from rostra.server.state.key_value.kv import PrefixIndex
from rostra.server.state.tables import Tables
from rostra.server.state.transfer.migration import phase_of
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Conflict, NoLeader
from rostra.wire.methods.kv import KV_CHANGES, PAGE_KEYS_MAX, ChangesPage, ChangesRequest

#: A page has at most so many bytes of keys and values, or else one key.
PAGE_BYTES_MAX = 512 << 10
#: Names examined per turn of the event loop.
SLICE_NAMES = 1024
#: A cursor must fit in a URL, so it has only the start of a longer key, and a hash.
POSITION_CHARS_MAX = 256
_CURSOR_CHARS_MAX = 2048
_ATTEMPTS = 3


class Cursor(NamedTuple):
    """A client's progress: every change up to `since`, and up to `began` for the keys until `position`."""

    state: bytes  # identifies the sequence of writes to which the indexes refer
    scope: bytes  # identifies the keys that the client may read
    since: int = 0  # 0 in the first pass
    began: int = 0  # 0 between two passes
    position: str = ""
    position_hash: bytes = b""
    is_complete: bool = False  # the client was told that it has the state at `since`

    def encode(self) -> str:
        return base64.urlsafe_b64encode(msgpack.packb(self)).rstrip(b"=").decode()

    @staticmethod
    def decode(text: str) -> Cursor:
        """Raises BadRequest."""
        try:
            fields = msgpack.unpackb(base64.urlsafe_b64decode(text[:_CURSOR_CHARS_MAX] + "=="))
            if [type(field) for field in fields] == [bytes, bytes, int, int, str, bytes, bool]:
                return Cursor(*fields)
        except ValueError, TypeError:
            pass
        raise BadRequest("Invalid cursor: give the Cursor of an earlier response, or none to start again")


class KeyChanges:
    def __init__(self, node: ServerNode) -> None:
        self._node = node
        self.table = method_table(handle(KV_CHANGES, self.changes, _may_list))

    async def changes(self, peer: Peer, args: ChangesRequest, caller: Caller | None) -> ChangesPage:
        prefix = args["prefix"]
        if type(prefix) is not str or not 1 <= args["limit"] <= PAGE_KEYS_MAX:
            raise BadRequest(f"expected a prefix, and a limit from 1 to {PAGE_KEYS_MAX}")
        given = Cursor.decode(args["cursor"]) if args["cursor"] else None
        node = self._node
        await node.barrier("consistent" if args["consistent"] else "default")
        await node.until_compiled(caller)
        for _ in range(_ATTEMPTS):
            can = node.check_query(PrefixIndex(prefix), caller)
            start = self._start(prefix, can)
            reset = self._why_invalid(given, start) if given else "start"
            cursor = given if given and not reset else start
            page = await self._page(prefix, can, cursor, args["limit"])
            # Other tasks have run meanwhile.
            if not self._why_invalid(cursor, self._start(prefix, node.can(caller))):
                page["reset"] = reset
                return page
        raise NoLeader("the token's permissions keep changing: retry the request")

    def _start(self, prefix: str, can: Authorizer) -> Cursor:
        """Return the cursor of a client that has nothing."""
        node = self._node
        migration = phase_of(node.tables)
        if migration.is_consul_home:  # copied keys keep Consul's indexes, which no cursor could follow
            raise Conflict("change-only watches begin after the cut-over from Consul: see `rostra migrate status`")
        # A recovery from quorum loss may lose writes and reuse their indexes. Its only trace is a new set of servers.
        members_index = node.raft.members_index if node.raft else 0
        state = _hash(node.store.cluster_id, node.tables.replaced.rows.get("", 0), members_index, migration.epoch)
        return Cursor(state, _hash(prefix, _read_rules(can, prefix)))

    def _why_invalid(self, cursor: Cursor, start: Cursor) -> str:
        if cursor.state != start.state or max(cursor.since, cursor.began) > self._node.store.index:
            return "cluster"
        if cursor.scope != start.scope:
            return "permissions"
        has_reaped = 0 < cursor.since < self._node.tables.floors.rows["kv"] - 1
        return "expired" if has_reaped else ""

    async def _page(self, prefix: str, can: Authorizer, cursor: Cursor, limit: int) -> ChangesPage:
        began = cursor.began or self._node.store.index
        found: dict[str, KVRow | None] = {}
        size = 0
        following = Cursor(cursor.state, cursor.scope, since=began)
        async for key, row in self._changed(prefix, can, cursor):
            size += len(key.encode()) + (len(row.value) if row else 0)
            if found and (len(found) >= limit or size > PAGE_BYTES_MAX):
                last = next(reversed(found))
                position_hash = _hash(last) if len(last) > POSITION_CHARS_MAX else b""
                following = cursor._replace(
                    began=began, position=last[:POSITION_CHARS_MAX], position_hash=position_hash
                )
                break
            found[key] = row
        is_complete = not following.began and await self._node.read(PrefixIndex(prefix).index) <= began
        return {
            "changed": [row for row in found.values() if row],
            "deleted": [key for key, row in found.items() if not row],
            "cursor": following._replace(is_complete=is_complete).encode(),
            "more": not is_complete,
            "is_idle": cursor.is_complete and is_complete and not found,
            "reset": "",
            "index": began,
        }

    async def _changed(self, prefix: str, can: Authorizer, cursor: Cursor) -> AsyncIterator[tuple[str, KVRow | None]]:
        """Yield the rest of the cursor's pass. A deleted key has no row."""
        since = cursor.since
        async for names in self._candidates(prefix, cursor):
            rows = self._node.tables.kv.rows
            tombstones = self._node.tables.tombstones.rows if since else {}
            for key in names:
                row = rows.get(key)
                if (row.modify_index if row else tombstones.get(key) or 0) > since and can.key_read(key):
                    yield key, row

    async def _candidates(self, prefix: str, cursor: Cursor) -> AsyncIterator[list[str]]:
        """Yield the names that may have changed, in order. A client that keeps up needs no scan of the prefix."""
        if not cursor.began:
            if await self._node.read(PrefixIndex(prefix).index) <= cursor.since:
                return
            recent = self._node.store.keys_changed_since(cursor.since, prefix)
            if recent is not None and len(recent) <= SLICE_NAMES:
                yield sorted(recent)
                return
        position = await self._position(cursor)
        async for names in self._scan(prefix, position if position >= prefix else None):
            yield names

    async def _position(self, cursor: Cursor) -> str:
        """Return the last key that the client got. If a long one is gone, return its start, which repeats some keys."""
        if cursor.position_hash:
            async for names in self._scan(cursor.position, None):
                for key in names:
                    if _hash(key) == cursor.position_hash:
                        return key
        return cursor.position

    async def _scan(self, prefix: str, after: str | None) -> AsyncIterator[list[str]]:
        while True:
            names = await self._node.read(partial(_next_names, prefix, after))
            yield names
            if len(names) < SLICE_NAMES:
                return
            after = names[-1]
            await next_slice()


def _next_names(prefix: str, after: str | None, tables: Tables) -> list[str]:
    return list(islice(tables.names_under(prefix, after), SLICE_NAMES))


def _may_list(can: Authorizer, tables: Lookups, args: Arguments) -> bool:
    return can.key_list(str(args.get("prefix")))


def _read_rules(can: Authorizer, prefix: str) -> object:
    """Return a value that changes whenever the set of readable names below `prefix` does."""
    if not isinstance(can, PolicyAuthorizer) or can.key_read_all(prefix):
        return None
    rules = [
        grant
        for grant in can.grants
        if grant.resource == "key" and (grant.name.startswith(prefix) or prefix.startswith(grant.name))
    ]
    return can.default_allow, sorted(rules)


def _hash(*values: object) -> bytes:
    return blake2b(msgpack.packb(values), digest_size=8).digest()
