"""Handlers for session renewal, lock diagnostics and read-only transactions."""

from functools import partial

from rostra.acl.authorizer import Authorizer
from rostra.server.leader.duties import LeaderDuties
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import Arguments, checked_by_handler, handle, method_table, text_in
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.key_value.txn import Looks, denied_parts
from rostra.wire.bounds import NAME_CHARS_MAX
from rostra.wire.caller import Caller
from rostra.wire.methods import RowFields
from rostra.wire.methods.sessions import (
    LOCK_STATE,
    SESSION_RENEW,
    TXN_DENIED,
    TXN_READ,
    LockKey,
    LockState,
    SessionId,
    TxnErrors,
    TxnParts,
    TxnRead,
    TxnResult,
)


def _session_write(can: Authorizer, tables: Lookups, args: Arguments) -> bool:
    session = tables.sessions.get(text_in(args, "id", 255))
    return session is None or can.session_write(session.node)


def _lock_read(can: Authorizer, tables: Lookups, args: Arguments) -> bool:
    """Require read permission on both the KV key and the session that holds the key's lock."""
    key = text_in(args, "key", NAME_CHARS_MAX)
    row = tables.kv.get(key)
    session = tables.sessions.get(row.session) if row is not None else None
    return can.key_read(key) and (session is None or can.session_read(session.node))


class SessionMethods:
    def __init__(self, node: ServerNode, leader: LeaderDuties) -> None:
        self._node = node
        self._leader = leader
        self.table = method_table(
            handle(SESSION_RENEW, self.renew, _session_write),
            handle(LOCK_STATE, self.lock_state, _lock_read),
            handle(TXN_READ, self.txn_read, checked_by_handler),
            handle(TXN_DENIED, self.txn_denied, checked_by_handler),
        )

    async def renew(self, peer: Peer, args: SessionId, caller: Caller | None) -> RowFields | None:
        session_id = text_in(args, "id", 255)

        def renew() -> RowFields | None:
            row = self._leader.sessions.renew(session_id)
            return None if row is None else tuple(row)

        if (raft := self._node.raft) is not None and raft.lease_valid():
            return renew()  # this is the leader, and it needs no confirmation
        return await self._node.forwarder.call(
            SESSION_RENEW, {"id": session_id}, caller, renew, timeout_s=2.0, early=renew
        )

    async def lock_state(self, peer: Peer, args: LockKey, caller: Caller | None) -> LockState:
        key = text_in(args, "key", NAME_CHARS_MAX)
        describe = partial(self._node.read, partial(self._leader.sessions.about_lock, key))
        return await self._node.forwarder.call(LOCK_STATE, {"key": key}, caller, describe, timeout_s=2.0)

    async def txn_read(self, peer: Peer, args: TxnRead, caller: Caller | None) -> TxnResult:
        reads = Looks(args["parts"])
        await self._node.barrier(args["mode"])
        node = self._node
        outcome = await node.read(lambda tables: reads.outcome(tables, node.can(caller), node.who(caller)), once=True)
        known, contact_ms = self._node.contact()
        return {"outcome": outcome, "known_leader": known, "last_contact_ms": contact_ms, "filtered": reads.is_filtered}

    async def txn_denied(self, peer: Peer, args: TxnParts, caller: Caller | None) -> TxnErrors:
        await self._node.barrier("default")
        node = self._node
        return await node.read(lambda tables: denied_parts(args["parts"], node.can(caller), node.who(caller), tables))
