"""Revoked node keys, which are refused even with a valid certificate."""

from collections.abc import Iterable
from typing import ClassVar, NamedTuple

from msgspec import Struct

from rostra.server.state.engine.cursors import scan
from rostra.server.state.engine.effects import KeyRevoked
from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.transaction import (
    OperatorCommand,
    OperatorQuery,
    ServerCommand,
    Tx,
    UnfilteredQuery,
    View,
)
from rostra.wire.errors import Conflict
from rostra.wire.values.shell import shell_words

KEYS_MAX = 65_536


class RevokedRow(NamedTuple):
    key_hash: str
    name: str  # the node's name at the time
    at_ms: int


class RevokeKey(Struct, ServerCommand, frozen=True):
    """Revoke a node's key. A voting server must be removed first."""

    kind: ClassVar[str] = "node.revoke"
    name: str
    key_hash: str

    def apply(self, tx: Tx) -> None:
        tables = tx.tables
        member = tables.members.get(self.name)
        if member is not None and member.voter and member.key_hash == self.key_hash:
            raise Conflict(
                f"{self.name} is a voting server: `rostra operator raft remove-peer -id={shell_words(member.node_id)}`"
                " first"
            )
        if len(tables.revoked.rows) >= KEYS_MAX:
            raise Conflict(f"{KEYS_MAX} keys are revoked already")
        tx.put(tables.revoked, self.key_hash, RevokedRow(self.key_hash, self.name, tx.at_ms))
        tx.invalidate("table:revoked")
        tx.effect(KeyRevoked(self.key_hash))


class RestoreKey(Struct, OperatorCommand, frozen=True):
    """Undo the revocation of a node's key."""

    kind: ClassVar[str] = "node.restore"
    key_hash: str

    def apply(self, tx: Tx) -> bool:
        """Return True if the key was revoked."""
        tx.invalidate("table:revoked")
        return tx.delete(tx.tables.revoked, self.key_hash) is not None


class RevokedKeys(Struct, OperatorQuery, UnfilteredQuery, frozen=True):
    """Query {key hash: RevokedRow} of all revoked keys."""

    kind: ClassVar[str] = "node.revoked"

    def keys(self, view: View) -> Iterable[str]:
        view.reads("table:revoked")
        return scan(view.tables.revoked.order)

    def row(self, view: View, key: str) -> RevokedRow | None:
        return view.tables.revoked.get(key)


class RevokedResource(Resource, commands=(RevokeKey, RestoreKey), queries=(RevokedKeys,)):
    def declare(self) -> None:
        self.revoked: Table[str, RevokedRow] = Table(
            "revoked", RevokedRow, key=lambda row: row.key_hash, ordered=True, stays=True
        )
