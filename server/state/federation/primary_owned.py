"""Decides which writes belong to the primary datacenter, so that a secondary forwards them instead of applying them."""

from rostra.server.state.access.acl import (
    BootstrapAcls,
    DeletePolicy,
    DeleteRole,
    DeleteToken,
    DeleteTokens,
    SetPolicy,
    SetRole,
    SetToken,
    TokenRow,
)
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.transaction import Tables, Tx
from rostra.server.state.federation.independence import is_newly_independent, record_independence
from rostra.server.state.federation.primary import followed, has_reached_primary, is_site_entry
from rostra.server.state.federation.terms import record_change_in_term
from rostra.server.state.history.undo import UndoWrite
from rostra.server.state.mesh.config_entry import ONLY, ChangeEntries
from rostra.server.state.mesh.intention import DeleteIntention, SetIntention
from rostra.wire.errors import BadRequest, Conflict, NoLeader

_ALWAYS = (SetPolicy, DeletePolicy, SetRole, DeleteRole, SetIntention, DeleteIntention)
#: The kinds of commands that may write what the primary owns.
OWNED_KINDS = frozenset(
    command.kind for command in (*_ALWAYS, BootstrapAcls, SetToken, DeleteToken, DeleteTokens, ChangeEntries, UndoWrite)
)


def is_own_token(tables: Lookups, row: TokenRow) -> bool:
    """Return True if this site may change the token, and False if the token is a copy of the primary's."""
    return row.is_local or not has_reached_primary(tables)


def is_for_primary(command: object, tables: Lookups) -> bool:
    """Return True if a secondary must not apply this command itself. Raises BadRequest if only a part is the primary's.

    Until a secondary first reaches its primary, the rows that it has are its own, and it may delete them.
    """
    is_copy = has_reached_primary(tables)
    match command:
        case SetToken():
            old = tables.tokens.get(command.accessor)
            return not (command.token.get("is_local") is True if old is None else old.is_local)
        case DeleteToken():
            return (old := tables.tokens.get(command.accessor)) is not None and not is_own_token(tables, old)
        case ChangeEntries() if command.peer_sources == ONLY:
            return False
        case ChangeEntries():
            kinds = [entry.get("Kind") for entry in command.writes]
            kinds += [title.partition("/")[0] for title in (*command.deletes, *(command.cas or ()))]
            if any(map(is_site_entry, kinds)) and not all(map(is_site_entry, kinds)):
                raise BadRequest(
                    "exported-services and inline-certificate entries stay in this datacenter, and other entries go to"
                    " the primary: write them in separate requests"
                )
            return not all(map(is_site_entry, kinds)) and (is_copy or bool(command.writes))
        case DeletePolicy() | DeleteRole() | DeleteIntention():
            return is_copy
        case UndoWrite():
            return command.is_replicated
        case _:
            return isinstance(command, _ALWAYS)


def check_not_for_primary(command: object, tables: Tables, primary: str, now_ms: int) -> None:
    """Refuse a command that the leader of a secondary must not append to its Raft log.

    Raises NoLeader, so that a client retries a write that was routed before the site began to follow.
    """
    if isinstance(command, BootstrapAcls):
        raise Conflict(
            f"ACLs cannot be bootstrapped here: this datacenter follows {primary}, and uses its tokens."
            f" Run `rostra acl bootstrap` in {primary}"
        )
    if isinstance(command, DeleteTokens):
        rows = filter(None, map(tables.tokens.get, command.accessors))
        if not all(is_own_token(tables, row) or 0 < row.expires_ms <= now_ms for row in rows):
            raise Conflict(f"only the primary datacenter {primary} can delete global tokens")
    elif is_for_primary(command, tables):
        refusal = NoLeader if followed(tables) else Conflict
        raise refusal(f"this datacenter follows {primary}, and only the primary can make this change; nothing was done")


def record_owned_write(tx: Tx) -> None:
    """Record the site's independence and its term's last change, after a successful command of `OWNED_KINDS`."""
    if is_newly_independent(tx.tables):
        record_independence(tx)
    record_change_in_term(tx)
