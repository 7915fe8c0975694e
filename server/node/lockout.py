"""Refuses ACL writes that would lock the operators out of ACL management.

The leader checks a command before it appends it to the Raft log. The check is not part of `apply`, so replay does not
depend on it. A command is accepted if some token has `acl:write` after it, and no pending command changes that token,
its roles, policies or auth method. So it does not matter which of the pending commands succeed.
"""

from collections import ChainMap, Counter
from collections.abc import Callable
from functools import partial
from itertools import chain
from types import SimpleNamespace
from typing import cast

from msgspec import Struct

from rostra.server.node.authorizers import TokenAuthorizers
from rostra.server.raft.log import RaftLog
from rostra.server.state.access.acl import (
    ANONYMOUS,
    MANAGEMENT,
    DeletePolicy,
    DeleteRole,
    DeleteToken,
    PolicyRow,
    RoleRow,
    SetPolicy,
    SetRole,
    SetToken,
    TokenRow,
)
from rostra.server.state.access.auth_method import DeleteMethod
from rostra.server.state.engine.protocols import Command
from rostra.server.state.federation.local_override import BlockToken
from rostra.server.state.history.steps import policy_command
from rostra.server.state.history.undo import UndoWrite, plan_undo
from rostra.server.state.history.versions import POLICY
from rostra.server.state.tables import Tables
from rostra.wire.caller import Caller
from rostra.wire.codec import decode_row
from rostra.wire.errors import BadRequest, NoLeader, overloaded
from rostra.wire.outcome import Outcome

_CHANGES = (SetToken, DeleteToken, SetRole, DeleteRole, SetPolicy, DeletePolicy, DeleteMethod, BlockToken)
#: The kinds of commands that can take `acl:write` away from a token.
CAN_LOCK_OUT = frozenset({UndoWrite.kind, *(command.kind for command in _CHANGES)})


class LockoutGuard:
    """Checks the commands of `CAN_LOCK_OUT` on the leader, and tracks those that are not applied yet."""

    def __init__(self, tokens: TokenAuthorizers, wall_ms: Callable[[], int]) -> None:
        self._tokens = tokens
        self._wall_ms = wall_ms
        self._pending: Counter[str] = Counter()  # by the ID of the changed object
        self._configured_hash: Callable[[], str] = str

    def protect_configured_token(self, its_hash: Callable[[], str]) -> None:
        """Refuse to delete the token with this hash, because the leader would create it again."""
        self._configured_hash = its_hash

    def check(self, command: Command[object], caller: Caller | None, tables: Tables, raft: RaftLog) -> list[str]:
        """Return the IDs of the objects that the command changes, for `track`.

        Raises BadRequest if the command is refused, and NoLeader if it must be retried after earlier commands.
        """
        if caller is None and not isinstance(command, UndoWrite):
            return []
        if not raft.is_established:  # the commands of earlier leaders are not tracked
            raise NoLeader
        changes = [command]
        if isinstance(command, UndoWrite):
            changes = [policy_command(step) for step in plan_undo(tables, command.write_index, only=POLICY).steps]
        accessor = self._tokens.author(caller)[0] if caller is not None else ANONYMOUS
        for change in changes:
            needed = check_lockout(change, accessor, tables, self._tokens, self._wall_ms())
            if not self._pending.keys().isdisjoint(needed):
                raise overloaded("another change of a token with acl:write is still being committed; retry later")
        if isinstance(command, DeleteToken) and command.accessor == tables.accessors.get(self._configured_hash()):
            raise BadRequest(
                "This token is the leader's acl.tokens.initial_management, so it would be created again."
                " Remove that setting from all servers, restart them, and then delete the token"
            )
        return [_changed_id(change) for change in changes]

    def track(self, outcome: Outcome, changed: list[str]) -> Outcome:
        """Count the objects as pending until the returned outcome, which wraps `outcome`, is completed."""
        self._pending.update(changed)
        return _TrackedOutcome(outcome, partial(self._release, changed))

    def _release(self, changed: list[str]) -> None:
        for one in changed:
            self._pending[one] -= 1
            if not self._pending[one]:
                del self._pending[one]


class _TrackedOutcome(Struct):
    outcome: Outcome
    release: Callable[[], None]

    def done(self) -> bool:
        return False  # the Raft log must report the end even if the caller has given up

    def set_result(self, result: object) -> None:
        self.release()
        if not self.outcome.done():
            self.outcome.set_result(result)

    def set_exception(self, error: Exception) -> None:
        self.release()
        if not self.outcome.done():
            self.outcome.set_exception(error)


def _changed_id(command: Command[object]) -> str:
    if isinstance(command, SetRole | DeleteRole | SetPolicy | DeletePolicy):
        return command.id
    return command.name if isinstance(command, DeleteMethod) else getattr(command, "accessor", "")


def check_lockout(
    command: Command[object], accessor: str, tables: Tables, tokens: TokenAuthorizers, now_ms: int
) -> set[str]:
    """Find a usable token that has `acl:write` after the command, and return the IDs of the objects that it needs.

    `accessor` identifies the caller's token, which is examined first. Raises Compiling, and BadRequest if there is no
    such token, or if the command blocks the caller's token.
    """
    own = tables.tokens.get(accessor)
    if own is None:
        return set()
    if isinstance(command, BlockToken) and command.accessor == accessor and own.hash:
        raise BadRequest("Blocking the request's authorization token is not permitted: use another management token")
    after = _tables_after(command, tables)
    deleted_method = command.name if isinstance(command, DeleteMethod) else None
    changed = getattr(command, "accessor", None)
    examined = set()
    for candidate, stored in chain([(accessor, own)], tables.tokens.rows.items()):
        token = after.tokens.get(candidate) if candidate == changed else stored
        if token is None or 0 < token.expires_ms <= now_ms or (token.method and token.method == deleted_method):
            continue
        # Only its template and its datacenters decide whether an identity grants acl:write.
        links = token.policies, token.roles, *[(template, sites) for template, _, sites in token.identities]
        if links in examined or tables.block_of(stored):
            continue
        examined.add(links)
        if tokens.authorizer(after, token).acl_write():
            of_roles = (role.policies for role in map(after.roles.get, token.roles) if role)
            return {candidate, token.method, *token.policies, *token.roles}.union(*of_roles)
    raise BadRequest(
        "This change would leave no token with acl:write, so nobody could manage ACLs. Nothing was changed."
        " Create another management token first: rostra acl token create -policy-name=global-management"
    )


def _tables_after(command: Command[object], tables: Tables) -> Tables:
    """Return a preview of the token, role and policy tables as they would be after the command.

    The preview's tables support only `get`.
    """
    changed: dict[str, dict[str, object]] = {"tokens": {}, "roles": {}, "policies": {}}
    # `apply` refuses changes to global-management itself, and the deletion of the anonymous token.
    match command:
        case SetToken(exists=True) if (old := tables.tokens.get(command.accessor)) is not None:
            row = decode_row(TokenRow, command.token, "token", accessor=command.accessor)
            changed["tokens"][command.accessor] = row._replace(expires_ms=old.expires_ms)
        case SetRole(exists=True):
            changed["roles"][command.id] = decode_row(RoleRow, command.role, "role", id=command.id)
        case SetPolicy(exists=True) | SetPolicy(is_restored=True) if command.id != MANAGEMENT:
            changed["policies"][command.id] = decode_row(PolicyRow, command.policy, "policy", id=command.id)
        case DeleteToken() if command.accessor != ANONYMOUS:
            changed["tokens"][command.accessor] = None
        case DeleteRole():
            changed["roles"][command.id] = None
        case DeletePolicy() if command.id != MANAGEMENT:
            changed["policies"][command.id] = None
    views = {name: ChainMap(rows, getattr(tables, name).rows) for name, rows in changed.items()}
    return cast("Tables", SimpleNamespace(**views))
