"""RPC methods for snapshots, the recovery key and the audit log."""

from collections.abc import Sequence
from typing import TypedDict

from rostra.wire.methods import Done, Method, NoArguments, StreamMethod

SaveRequest = TypedDict("SaveRequest", {"mode": str})
#: Stream a packed map of metadata, and then a dump of the state at one index.
SNAPSHOT_SAVE = StreamMethod[SaveRequest, None]("snapshot.save")

RestoreRequest = TypedDict("RestoreRequest", {"level": int, "cluster_id": str, "keep": Sequence[str]})
#: Replace the state with an uploaded dump. Returns the index at which it takes effect.
SNAPSHOT_RESTORE = StreamMethod[RestoreRequest, int]("snapshot.restore")

#: `id` is "" if the cluster has no recovery key.
RecoveryKeyStatus = TypedDict("RecoveryKeyStatus", {"cluster_id": str, "id": str, "created_ms": int})
NewRecoveryKey = TypedDict("NewRecoveryKey", {"public_key": bytes, "replaces": str})
RECOVERY_KEY_STATUS = Method[NoArguments, RecoveryKeyStatus]("recovery-key.status")
RECOVERY_KEY_SET = Method[NewRecoveryKey, RecoveryKeyStatus]("recovery-key.set")

AuditQuery = TypedDict(
    "AuditQuery", {"limit": int, "actor": str, "kind": str, "name": str, "verify": bool}, total=False
)
#: Stream the JSON lines that `server/audit/read.py` prints.
AUDIT_READ = StreamMethod[AuditQuery, Done]("audit.read")
