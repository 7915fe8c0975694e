"""Refuses ACL writes that would lock the operators out of ACL management.

The leader calls `check_lockout` before it appends a client's command to the Raft log. The check is not part of `apply`,
so replay does not depend on it. It sees the applied state only, not writes that are still being committed.
"""

from __future__ import annotations

from collections import ChainMap
from itertools import chain
from types import SimpleNamespace
from typing import cast

from rostra.server.node.authorizers import TokenAuthorizers
from rostra.server.state.acl import (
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
from rostra.server.state.auth_method import DeleteMethod
from rostra.server.state.local_override import BlockToken
from rostra.server.state.protocols import Command
from rostra.server.state.tables import Tables
from rostra.wire.codec import decode_row
from rostra.wire.errors import BadRequest

#: The kinds of commands that can take `acl:write` away from a token.
CAN_LOCK_OUT = frozenset(
    command.kind
    for command in (SetToken, DeleteToken, SetRole, DeleteRole, SetPolicy, DeletePolicy, DeleteMethod, BlockToken)
)


def check_lockout(
    command: Command[object], accessor: str, tables: Tables, tokens: TokenAuthorizers, now_ms: int
) -> None:
    """Raise BadRequest if the command blocks the caller's token, or leaves no usable token with `acl:write`.

    `accessor` identifies the caller's token. Other tokens are examined only if the command takes `acl:write` away from
    that token. Raises Compiling.
    """
    own = tables.tokens.get(accessor)
    if own is None:
        return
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
        if links in examined or candidate in tables.blocks.rows:
            continue
        examined.add(links)
        if tokens.authorizer(after, token).acl_write():
            return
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
        case SetPolicy(exists=True) if command.id != MANAGEMENT:
            changed["policies"][command.id] = decode_row(PolicyRow, command.policy, "policy", id=command.id)
        case DeleteToken() if command.accessor != ANONYMOUS:
            changed["tokens"][command.accessor] = None
        case DeleteRole():
            changed["roles"][command.id] = None
        case DeletePolicy() if command.id != MANAGEMENT:
            changed["policies"][command.id] = None
    views = {name: ChainMap(rows, getattr(tables, name).rows) for name, rows in changed.items()}
    return cast("Tables", SimpleNamespace(**views))
