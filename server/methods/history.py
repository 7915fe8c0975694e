"""Handlers that undo a write, and that preview an undo, a rollback or a purge. An undo begins with its own preview."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from msgspec.structs import asdict

from rostra.acl.authorizer import DENIED, EVERYTHING, Authorizer
from rostra.runtime.concurrency.tasks import shield
from rostra.server.node.home import check_home
from rostra.server.node.lockout import check_lockout
from rostra.server.node.policies import Compiling
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import checked_by_handler, handle, method_table
from rostra.server.state.engine.pacing import paced
from rostra.server.state.history.commands import PurgeVersions
from rostra.server.state.history.points import Point, not_recorded
from rostra.server.state.history.selection import Selection
from rostra.server.state.history.steps import Step, policy_command
from rostra.server.state.history.undo import UndoPlan, UndoWrite, plan_undo
from rostra.server.state.history.versions import POLICY
from rostra.server.state.tables import Tables
from rostra.server.timeline import previews
from rostra.wire.bounds import check_arguments
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Conflict, Denied, NoLeader
from rostra.wire.methods.history import (
    HISTORY_CHECK_ROLLBACK,
    HISTORY_PREVIEW_PURGE,
    HISTORY_PREVIEW_UNDO,
    HISTORY_UNDO,
    PurgeReport,
    PurgeRequest,
    RollbackCheck,
    RollbackRequest,
    UndoReport,
    UndoRequest,
)
from rostra.wire.values.shell import shell_words

PREVIEWS_MAX = 4
#: A preview starts again after each change of permissions, and after each large policy that had to be compiled.
ATTEMPTS_MAX = 64


class HistoryMethods:
    def __init__(self, node: ServerNode) -> None:
        self._node = node
        self._previews = asyncio.Semaphore(PREVIEWS_MAX)
        self.table = method_table(
            handle(HISTORY_UNDO, self.undo, checked_by_handler),
            handle(HISTORY_PREVIEW_UNDO, self.preview_undo, checked_by_handler),
            handle(HISTORY_CHECK_ROLLBACK, self.check_rollback, checked_by_handler),
            handle(HISTORY_PREVIEW_PURGE, self.preview_purge, checked_by_handler),
        )

    async def preview_undo(self, peer: Peer, request: UndoRequest, caller: Caller | None) -> UndoReport:
        _, report = await self._read(request["mode"], caller, partial(self._prepare, request, caller))
        return report

    async def undo(self, peer: Peer, request: UndoRequest, caller: Caller | None) -> UndoReport:
        """Undo a write. If the preview finds an error or a conflict that may not be skipped, return only that."""
        command, report = await self._read("default", caller, partial(self._prepare, request, caller))
        if report["error"] or not any(report["counts"]) or (report["skipped"] and not command.is_partial):
            return report
        index, counts = await self._node.own_write(command)
        written_meanwhile = sum(report["counts"]) - sum(counts)
        report["skipped"] = max(0, report["skipped"] + written_meanwhile)
        # For entries, keep the preview's counts: the command counts the removal of shared fields as a deletion.
        if written_meanwhile or command.prefix is not None:
            report["counts"] = counts
        report["undo_index"] = index if any(counts) else 0
        return report

    async def check_rollback(self, peer: Peer, request: RollbackRequest, caller: Caller | None) -> RollbackCheck:
        check_arguments(request)
        selection = _selection(request["selection"])
        point = Point(*request["point"])

        def check(can: Authorizer, tables: Tables) -> RollbackCheck:
            self._require(caller, can, selection.may_read, selection.name)
            self._check_past(point.at_index)
            steps, at_ms = previews.plan_rollback(tables, selection, point, can)
            try:
                self._require(caller, can, selection.may_write, selection.name)
                self._authorize(steps, caller, can)
            except Denied as e:
                return {"at_ms": at_ms, "error": e.message if steps else ""}
            return {"at_ms": at_ms, "error": self._error_of(steps, caller, tables)}

        return await self._read(request["mode"], caller, check)

    async def preview_purge(self, peer: Peer, request: PurgeRequest, caller: Caller | None) -> PurgeReport:
        check_arguments(request)
        command = PurgeVersions(**asdict(_selection(request["selection"])), version=request["version"])

        def describe(can: Authorizer, tables: Tables) -> PurgeReport:
            self._require(caller, can, command.may_write, command.name)
            self._check_past(command.version or 0)
            return previews.describe_purge(tables, command, can)

        return await self._read(request["mode"], caller, describe)

    async def _read[T](self, mode: str, caller: Caller | None, read: Callable[[Authorizer, Tables], T]) -> T:
        """Return `read(can, tables)`, which runs in slices. It runs again if the caller's permissions change."""
        node = self._node
        await node.barrier(mode)
        async with self._previews:
            for _ in range(ATTEMPTS_MAX):
                try:
                    can = node.can(caller)
                    result = await node.read_in_slices(partial(read, can))
                    if node.can(caller) == can:
                        return result
                except Compiling as compiling:
                    await shield(compiling.done)
        raise NoLeader("the token's permissions keep changing: retry the request")

    def _prepare(
        self, request: UndoRequest, caller: Caller | None, can: Authorizer, tables: Tables
    ) -> tuple[UndoWrite, UndoReport]:
        """Plan, authorize and validate an undo. Raises RostraError."""
        node = self._node
        checked_at = node.store.index
        index = request["index"]
        self._check_past(index)
        plan = plan_undo(tables, index)
        _check_visible(plan, index, can)
        self._authorize(plan.objects, caller, can)
        is_replicated = any(step.is_replicated(tables) for step in paced(plan.steps))
        if is_replicated and node.followed and not node.is_unconnected:
            raise Conflict(
                "this write was replicated from the primary datacenter, so undo it there. To find its index: rostra"
                f" history list -datacenter={shell_words(node.followed)}"
            )
        command = UndoWrite(index, checked_at, request["is_partial"] is True, is_replicated, previews.key_prefix(plan))
        if tables.migration.rows:
            check_home(tables, command, is_of_client=True, is_of_copier=False)
        report = previews.describe_undo(tables, plan, can)
        report["error"] = self._error_of(plan.steps, caller, tables)
        return command, report

    def _check_past(self, index: int) -> None:
        if type(index) is not int:
            raise BadRequest("an index must be a whole number")
        if index > self._node.store.index:
            raise BadRequest(f"index {index} is in the future")

    def _require(
        self, caller: Caller | None, can: Authorizer, allowed: Callable[[Authorizer], bool], name: str
    ) -> None:
        if can is not EVERYTHING and not allowed(can):
            raise self._node.refused(caller, can, allowed, name)

    def _authorize(self, steps: Sequence[Step], caller: Caller | None, can: Authorizer) -> None:
        for step in paced(steps, 2):
            self._require(caller, can, partial(previews.may_take, step), step.wanted.title)

    def _error_of(self, steps: Sequence[Step], caller: Caller | None, tables: Tables) -> str:
        """Return the reason why ordinary writes could not make these changes, or ""."""
        node = self._node
        try:
            previews.validate(tables, steps)
            for command in (policy_command(step) for step in paced(steps) if step.kind == POLICY):
                if node.tokens is not None and caller is not None:
                    accessor, _ = node.tokens.author(caller)
                    check_lockout(command, accessor, tables, node.tokens, node.wall_ms())
        except (BadRequest, Conflict) as e:
            return e.message
        return ""


def _selection(fields: Sequence[object]) -> Selection:
    match fields:
        case (str(kind), str(name), str(source), bool(is_prefix)):
            return Selection(kind, name, source, is_prefix)
    raise BadRequest("a selection has a kind, a name, a source and a switch")


def _check_visible(plan: UndoPlan, index: int, can: Authorizer) -> None:
    """Raise unless the caller may read all objects. A write that is entirely hidden looks like no write at all."""
    visible = [previews.may_see(step, can) for step in paced(plan.objects, 2)]
    if not any(visible):
        raise not_recorded(
            f"the history has no write at index {index} that this token may read. Either the write is too old, or it"
            " changed no configuration entry, intention, policy or key with history"
        )
    if not all(visible):
        raise Denied(f"{DENIED}: the write at index {index} also changed objects that this token may not read")
