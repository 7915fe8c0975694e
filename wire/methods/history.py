"""RPC methods that undo a write, and that preview the other destructive operations of the history."""

from collections.abc import Sequence
from typing import TypedDict

from rostra.wire.methods import Method, ReadMethod, RowFields

#: `mode` is a consistency mode.
UndoRequest = TypedDict("UndoRequest", {"index": int, "is_partial": bool, "mode": str})
#: `versions` has the current and the wanted `VersionRow`. It is empty once the report has too many bytes of values.
Change = TypedDict("Change", {"kind": str, "name": str, "action": str, "versions": Sequence[RowFields]})
Skipped = TypedDict("Skipped", {"kind": str, "name": str, "reason": str, "detail": str})


class UndoReport(TypedDict):
    at_ms: int  # of the write that is undone
    counts: Sequence[int]  # deleted, changed and created objects
    changes: Sequence[Change]  # the first ones, beginning with the deletions
    conflicts: Sequence[Skipped]  # the first ones
    skipped: int
    error: str  # why the changes are invalid
    undo_index: int  # 0 if nothing was written


HISTORY_PREVIEW_UNDO = ReadMethod[UndoRequest, UndoReport]("history.preview-undo")
HISTORY_UNDO = Method[UndoRequest, UndoReport]("history.undo")

#: `selection` has the fields of a `Selection`, and `point` those of a `Point`.
RollbackRequest = TypedDict("RollbackRequest", {"selection": RowFields, "point": Sequence[int], "mode": str})
#: `at_ms` is the time of the objects' last change up to the point. `error` says why the rollback would be refused.
RollbackCheck = TypedDict("RollbackCheck", {"at_ms": int, "error": str})
HISTORY_CHECK_ROLLBACK = ReadMethod[RollbackRequest, RollbackCheck]("history.check-rollback")

#: An object's name, a version's index and time, and whether it is the current version.
Version = tuple[str, int, int, bool]
PurgeRequest = TypedDict("PurgeRequest", {"selection": RowFields, "version": int | None, "mode": str})


class PurgeReport(TypedDict):
    count: int
    versions: Sequence[Version]  # the first ones
    copy_count: int
    copies: Sequence[Version]  # the first remaining versions with an equal value
    #: The name and own index of each version that had the requested index only as a ModifyIndex.
    rewritten: Sequence[tuple[str, int]]


HISTORY_PREVIEW_PURGE = ReadMethod[PurgeRequest, PurgeReport]("history.preview-purge")
