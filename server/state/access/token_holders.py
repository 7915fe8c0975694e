"""Ends each generated token (`generated_tokens.py`) with the last node that holds it.

A *holder* is a node name with one key. It holds the tokens that its agent reports, and at its departure also those that
were created for its name. `settle` applies the one rule:

- A token is valid while one of its holders is present.
- It is *suspended* while all its holders are away. It is then in no list and grants nothing, until a holder returns.
- It is deleted when its last holder releases it or is forgotten.

A holder also lists the other tokens that its agent has used, so that a revocation can name them. Those never end here.

Holders refer to a token by the hash of its secret, because a service's next token has the same AccessorID.
"""

from collections.abc import Collection, Iterable
from typing import NamedTuple

from rostra.server.state.access.acl import TokenRow, delete_token, permissions_changed
from rostra.server.state.access.generated_tokens import described_node, is_for_service, is_generated
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.rows import MemberRow
from rostra.server.state.engine.transaction import Tables, Tx
from rostra.server.state.federation.primary import followed, has_reached_primary, other_members
from rostra.wire.conventions.local_accessor import local_accessor

PRESENT = "present"
LEFT = "left"
#: The holder is no member any more.
REMOVED = "removed"
#: After its removal, another key took its name.
REPLACED = "replaced"
#: A holder with more tokens than this releases those of operators and logins that it no longer uses.
KEPT_MAX = 1024


class HolderRow(NamedTuple):
    name: str
    key_hash: str
    hashes: tuple[str, ...] = ()  # sorted
    state: str = PRESENT
    removed_ms: int = 0  # on the absence clock

    @property
    def key(self) -> tuple[str, str]:
        return self.name, self.key_hash

    @property
    def is_removed(self) -> bool:
        return self.state in (REMOVED, REPLACED)


def holder_of(tables: Lookups, member: MemberRow) -> HolderRow:
    """Return a member's holder, which is empty if none is stored."""
    return tables.holders.get((member.name, member.key_hash)) or HolderRow(member.name, member.key_hash)


def token_with(tables: Tables, secret_hash: str) -> TokenRow | None:
    """Return the valid or suspended token with this hash."""
    valid = tables.tokens.get(tables.accessors.get(secret_hash, ""))
    return valid or tables.suspended_tokens.get(tables.suspended_accessors.get(secret_hash, ""))


def reported_changes(tables: Tables, member: MemberRow, used: Collection[str]) -> tuple[list[str], list[str]]:
    """Return the hashes that a member gains and releases, if its agent uses the tokens with the hashes `used`."""
    held = set(holder_of(tables, member).hashes)
    gained = [one for one in used if one not in held and _may_gain(tables, member, one)]
    released = []
    for one in held.difference(used):
        token = token_with(tables, one)
        if token is None:
            released.append(one)
        elif not is_generated(tables, token):
            released += [one] if len(held) > KEPT_MAX else []
        elif is_for_service(token) or described_node(token) != member.name:
            released.append(one)
    return sorted(gained), sorted(released)


def _may_gain(tables: Tables, member: MemberRow, secret_hash: str) -> bool:
    token = token_with(tables, secret_hash)
    if token is None or not is_generated(tables, token):
        return secret_hash in tables.accessors
    # Only the same host gets a suspended token back: it was renamed, or has kept its files but not its key.
    holders = tables.holders_of.get(secret_hash, ())
    return secret_hash in tables.accessors or any(
        name == member.name or key == member.key_hash for name, key in holders
    )


def departing(tables: Tables, member: MemberRow) -> HolderRow:
    """Return a member's holder, with the tokens that were created for its name but that no agent has reported."""
    originals: dict[str, TokenRow] = {}
    tokens = [tables.tokens.rows[accessor] for accessor in tables.tokens_for_node.get(member.name, ())]
    for token in paced(sorted(tokens, key=lambda row: (row.create_index, row.accessor))):
        if is_generated(tables, token) and not (is_for_service(token) and _is_shared_with_sites(tables, token)):
            originals.setdefault(token.description, token)  # a later one may be an operator's clone
    holder = holder_of(tables, member)
    return holder._replace(hashes=tuple(sorted({*holder.hashes, *(token.hash for token in originals.values())})))


def _is_shared_with_sites(tables: Tables, token: TokenRow) -> bool:
    """Return whether the node that a token names may be in another datacenter."""
    return not token.is_local and bool(other_members(tables))


def set_state(tx: Tx, holder: HolderRow, state: str) -> None:
    """Store a holder in this state, and settle its tokens. A revoked node cannot return, and is forgotten."""
    holder = holder._replace(state=state, removed_ms=tx.tables.absence_clock.get("") or 0)
    if holder.is_removed and holder.key_hash in tx.tables.revoked.rows:
        forget_holder(tx, holder)
    else:
        tx.put(tx.tables.holders, holder.key, holder)
        settle(tx, holder.name, holder.hashes)


def remove_holder(tx: Tx, member: MemberRow, *, is_remembered: bool) -> None:
    """Suspend the tokens of a member that loses its row. Without tokens, it is only stored if `is_remembered`."""
    holder = departing(tx.tables, member)
    if holder.hashes or is_remembered:
        set_state(tx, holder, REMOVED)
    else:
        forget_holder(tx, holder)


def forget_holder(tx: Tx, holder: HolderRow) -> None:
    tx.delete(tx.tables.holders, holder.key)
    settle(tx, holder.name, holder.hashes)


def member_is_alive(tx: Tx, old: MemberRow | None, new: MemberRow) -> None:
    """Give a returning node its tokens back, and suspend those of the key that had its name."""
    tables = tx.tables
    for key in sorted(tables.holders_named.get(new.name, ())):
        holder = tables.holders.rows[key]
        if holder.key_hash == new.key_hash and holder.state != PRESENT:
            set_state(tx, holder, PRESENT)
        elif holder.state == REMOVED and old is None:
            tx.put(tables.holders, key, holder._replace(state=REPLACED))
    if old is not None and old.key_hash != new.key_hash:
        remove_holder(tx, old, is_remembered=False)


def settle(tx: Tx, node: str, hashes: Iterable[str]) -> None:
    """Resume, suspend or delete these tokens, after a change of the holder with the name `node`."""
    tables = tx.tables
    changed = []
    for one in paced(hashes):
        token = token_with(tables, one)
        if token is None:
            continue
        states = {tables.holders.rows[key].state for key in tables.holders_of.get(one, ())}
        if one not in tables.accessors:
            if PRESENT in states:
                changed += _resume(tx, token)
            elif not states:
                _discard(tx, token)
        elif PRESENT not in states and _may_end(tables, token, node):
            if not states:
                delete_token(tx, token.accessor)
            elif not tables.block_of(token):  # so that its block stays listed
                tx.delete(tables.tokens, token.accessor)
                tx.put(tables.suspended_tokens, token.accessor, token)
            changed.append(token.accessor)
    if changed:
        permissions_changed(tx, only=changed)


def _may_end(tables: Tables, token: TokenRow, node: str) -> bool:
    """Return whether this site may end a token for which no holder is present."""
    if not is_generated(tables, token) or tables.migration.rows:
        return False
    if not token.is_local and (has_reached_primary(tables) or tables.handover.rows):
        return False
    if (name := described_node(token)) == node:
        return True
    # `node` only borrowed the token. Its owner may use it without a report.
    if (owner := tables.members.get(name)) is None:
        return name in tables.holders_named or not _is_shared_with_sites(tables, token)
    holder = tables.holders.get((name, owner.key_hash))
    return holder is not None and (holder.state != PRESENT or is_for_service(token))


def _resume(tx: Tx, token: TokenRow) -> list[str]:
    """Make a suspended token valid, unless a newer one has its AccessorID. Return the AccessorIDs that changed."""
    tables = tx.tables
    tx.delete(tables.suspended_tokens, token.accessor)
    if not token.is_local and (followed(tables) or tables.handover.rows):  # replication would delete a global token
        _discard(tx, token)
        token = token._replace(accessor=local_accessor(token.accessor), is_local=True)
    if token.accessor in tables.tokens.rows:
        return []
    tx.put(tables.tokens, token.accessor, token._replace(modify_index=tx.index))
    return [token.accessor]


def _discard(tx: Tx, token: TokenRow) -> None:
    tx.delete(tx.tables.suspended_tokens, token.accessor)
    if token.accessor not in tx.tables.tokens.rows:
        tx.delete(tx.tables.token_secrets, token.accessor)
