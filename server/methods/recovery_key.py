"""Handlers that show and set the cluster's recovery key, with which a lost cluster can be rebuilt from a snapshot.

The private key never reaches a server: the CLI generates the key pair and sends only the public key.
"""

from rostra.runtime.observability.log import get
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import handle, method_table, operator_and_acl_write, operator_read
from rostra.server.state.transfer.recovery_key import SetRecoveryKey
from rostra.wire.caller import Caller
from rostra.wire.methods import NoArguments
from rostra.wire.methods.backup import RECOVERY_KEY_SET, RECOVERY_KEY_STATUS, NewRecoveryKey, RecoveryKeyStatus

log = get("server")


class RecoveryKeys:
    def __init__(self, node: ServerNode) -> None:
        self._node = node
        self.table = method_table(
            handle(RECOVERY_KEY_STATUS, self.status, operator_read),
            handle(RECOVERY_KEY_SET, self.set, operator_and_acl_write),
        )

    async def status(self, peer: Peer, args: NoArguments, caller: Caller | None) -> RecoveryKeyStatus:
        node = self._node
        await node.barrier("default")
        row = node.tables.recovery_key.get("")
        key_id, created_ms = (row.id, row.created_ms) if row is not None else ("", 0)
        return {"cluster_id": node.store.cluster_id, "id": key_id, "created_ms": created_ms}

    async def set(self, peer: Peer, args: NewRecoveryKey, caller: Caller | None) -> RecoveryKeyStatus:
        from rostra.runtime.storage.recovery_key import encrypt, key_id

        public_key = args["public_key"]
        encrypt(public_key, b"")  # an unusable key would make every snapshot fail
        await self._node.own_write(SetRecoveryKey(key_id(public_key), public_key, str(args["replaces"])[:64]))
        log.warn("recovery key set; only later snapshots can be opened with it", id=key_id(public_key))
        return await self.status(peer, args, caller)
