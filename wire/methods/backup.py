"""RPC methods for snapshots, the recovery key and the audit log."""

from collections.abc import Sequence
from typing import Any, NotRequired, TypedDict

from rostra.wire.methods import Done, Method, NoArguments, ReadMethod, StreamMethod
from rostra.wire.own_server import OwnServer

SaveRequest = TypedDict("SaveRequest", {"mode": str})
#: Stream a packed map of metadata, and then a dump of the state at one index.
SNAPSHOT_SAVE = StreamMethod[SaveRequest, None]("snapshot.save")


class RestoreRequest(TypedDict):
    level: int
    cluster_id: str
    keep: Sequence[str]
    force: bool
    check_revocations: NotRequired[bool]  # if true, undoing a revocation needs `force`


class Restored(TypedDict):
    index: int  # 0 if the restore needs `force`, so that nothing was restored
    sites: Sequence[Sequence[Any]]  # `SiteChanges`
    revoked: NotRequired[Sequence[str]]  # the objects because of which `check_revocations` has refused the restore


#: Replace the state with an uploaded dump.
SNAPSHOT_RESTORE = StreamMethod[RestoreRequest, Restored]("snapshot.restore")
#: A service instance, or with `service_id` "" an agent, that would lose its token or the permission to register.
#: Unless `is_certain`, the servers do not know whether it uses that token.
TokenLoss = TypedDict("TokenLoss", {"node": str, "service_id": str, "accessor": str, "is_certain": bool})


class RestorePreview(TypedDict):
    sites: Sequence[Sequence[Any]]
    needs_force: bool
    kept: str  # the primary whose data a restore at this secondary leaves as it is, or ""
    revoked: NotRequired[Sequence[str]]  # the deleted or changed tokens, roles and policies that would come back
    token_losses: Sequence[TokenLoss]  # the first ones
    token_loss_count: int


SNAPSHOT_PREVIEW = StreamMethod[RestoreRequest, RestorePreview]("snapshot.preview")

#: `id` is "" if the cluster has no recovery key.
RecoveryKeyStatus = TypedDict("RecoveryKeyStatus", {"cluster_id": str, "id": str, "created_ms": int})
NewRecoveryKey = TypedDict("NewRecoveryKey", {"public_key": bytes, "replaces": str})
RECOVERY_KEY_STATUS = ReadMethod[NoArguments, RecoveryKeyStatus]("recovery-key.status")
#: It is local, because without ACLs any client could otherwise obtain the keys of both CAs.
RECOVERY_KEY_SET = Method[NewRecoveryKey, RecoveryKeyStatus](
    "recovery-key.set", OwnServer("a recovery key can only be created on a server's host: run the command there")
)

#: What became of a write in the audit log. Positions are stored on disk.
OUTCOMES = ("applied", "refused", "without effect", "unknown")


class AuditQuery(TypedDict, total=False):
    limit: int
    actor: str
    kind: str
    name: str
    outcome: str
    verify: bool
    since_ms: int
    until_ms: int


#: Stream the JSON lines that `server/audit/read.py` prints.
AUDIT_READ = StreamMethod[AuditQuery, Done]("audit.read")
#: The same. Agents of 0.7.0 call it for a query with a time range.
AUDIT_READ_RANGE = StreamMethod[AuditQuery, Done]("audit.read-range")
