"""Storage of the public half of the cluster's recovery key.

Snapshots include the cluster's identity, encrypted to this public key. No query returns the public key, because anyone
who knows it could forge a snapshot that decrypts with the recovery key. `server/methods/recovery_key.py` sets the key,
and `server/backup/recovery_data.py` uses it.
"""

from typing import ClassVar, NamedTuple

from msgspec import Struct

from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.transaction import ServerCommand, Tx
from rostra.wire.errors import Conflict


class RecoveryKeyRow(NamedTuple):
    id: str
    public_key: bytes
    created_ms: int


class SetRecoveryKey(Struct, ServerCommand, frozen=True):
    """Set the recovery key. `replaces` is the ID of the current key, or "" if the cluster must not have one yet."""

    kind: ClassVar[str] = "recovery-key.set"
    id: str
    public_key: bytes
    replaces: str = ""

    def apply(self, tx: Tx) -> None:
        table = tx.tables.recovery_key
        current = row.id if (row := table.get("")) is not None else ""
        if current == self.id:
            return
        if current != self.replaces:
            raise Conflict(f"the cluster's recovery key is {current or 'not set'}, not {self.replaces or 'unset'}")
        tx.put(table, "", RecoveryKeyRow(self.id, self.public_key, tx.at_ms))


class RecoveryKeyResource(Resource, commands=(SetRecoveryKey,)):
    def declare(self) -> None:
        self.recovery_key: Table[str, RecoveryKeyRow] = Table(
            "recovery-key", RecoveryKeyRow, key=lambda _: "", stays=True
        )  # one row
