"""Revokes a node: refuses its key, removes it from the cluster, and deletes the ACL tokens that were created for it.

Members and removed nodes take the same path. A token is selected by the name for which it was created. Who holds it
does not decide that, because a compromised host controls its reports: it could release its own tokens, or claim others.

Each step is idempotent, and the rows that name the node are removed last. So a retry completes an interrupted run.
"""

from collections.abc import Awaitable, Callable
from functools import partial

from msgspec import Struct

from rostra.runtime.concurrency.slices import each_in_slices
from rostra.runtime.observability.log import get
from rostra.server.node.server_node import ServerNode
from rostra.server.state.access.acl import DeleteTokens, TokenRow
from rostra.server.state.access.generated_tokens import described_node, is_generated
from rostra.server.state.access.token_holders import REPLACED, HolderRow
from rostra.server.state.access.workload_tokens import agent_node
from rostra.server.state.discovery.catalog import Deregister
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.rows import MemberRow
from rostra.server.state.federation.local_override import BlockToken
from rostra.server.state.federation.primary import followed, other_members
from rostra.server.state.federation.primary_owned import is_own_token
from rostra.server.state.membership.departure import ForgetHolders
from rostra.server.state.membership.join_token import of_agent
from rostra.server.state.membership.revoked import RevokeKey
from rostra.server.state.tables import Tables
from rostra.wire.errors import Conflict, NotFound
from rostra.wire.methods.members import Revocation, RevokedToken

log = get("leader")

#: The limits of a report: its tokens, the other users of each, and the length of a description.
TOKENS_MAX = 1024
USERS_MAX = 16
DESCRIPTION_CHARS_MAX = 256


class _Target(Struct, frozen=True):
    """The keys to revoke, and their rows under all names. Names in sets and as keys are in lower case."""

    keys: set[str]
    members: list[MemberRow]
    holders: list[HolderRow]
    #: For each name of these keys, the other keys that have or had the name.
    namesakes: dict[str, set[str]]
    #: The names whose tokens may belong to such another key.
    contested: set[str]
    #: The names of the nodes that have or had the given name, and are not revoked.
    spared: list[str]
    held: set[str]  # the hashes of the tokens that `holders` have


class _Finding(Struct):
    """A token that concerns the revoked node. `reason` says why it stays valid; without one, it must end."""

    token: TokenRow
    users: list[str]
    reason: str


async def revoke_node(
    node: ServerNode,
    name: str,
    take_out: Callable[[MemberRow], Awaitable[None]],
    *,
    key_hash: str | None,
    only_previous: bool,
) -> Revocation:
    """Revoke the nodes that have or had `name`. `take_out` removes a member. Raises NotFound or Conflict.

    With `key_hash`, a member with another key has taken the name since the request was made, and is spared.
    `only_previous` spares any member with the name.
    """
    target = await node.read(partial(_target, name=name, key_hash="" if only_previous else key_hash))
    if not target.keys and (spellings := [one for one in target.spared if one != name and one.lower() == name.lower()]):
        raise NotFound(f"nothing was revoked: the node is called {spellings[0]!r}")
    # Without a key, the name may be that of a Consul agent whose tokens a migration has copied.
    is_unknown = not target.keys and (only_previous or bool(node.tables.migration.rows))
    findings = [] if is_unknown else await _findings(node, target)
    ending = [one for one in findings if not one.reason]
    if not target.keys and all(_is_blocked_copy(node.tables, one.token) for one in ending):
        raise NotFound(_nothing_to_revoke(name, target))
    new_keys = sorted(key for key in target.keys if key not in node.tables.revoked.rows)
    voters = {member.key_hash: member.name for member in target.members if member.voter}
    for key in (*voters, *new_keys):  # a voter is refused before anything is written
        await node.own_write(RevokeKey(voters.get(key, name), key), hold_s=2)
        log.warn("node revoked permanently", node=name, key=key)
    await _end_tokens(node, ending)
    await _remove_rows(node, name, target, take_out)
    tokens = [_reported(node.tables, one) async for one in each_in_slices(findings)]
    tokens.sort(key=lambda one: (one["outcome"] == "deleted", one["description"], one["accessor"]))
    return {
        "has_key": bool(target.keys),
        "is_resumed": len(new_keys) < len(target.keys),
        "removed": sorted(member.name for member in target.members),
        "spared": target.spared,
        "tokens": tokens[:TOKENS_MAX],
        "omitted": len(tokens[TOKENS_MAX:]),
        "join_tokens": _usable_join_tokens(node.tables, target.keys, node.wall_ms()),
    }


def _target(tables: Tables, name: str, key_hash: str | None) -> _Target:
    member = tables.members.get(name)
    keys = {key_hash} if key_hash else set()
    if member is not None and key_hash is None:
        keys.add(member.key_hash)
    names_of: dict[str, set[str]] = {}  # by key
    rows: list[MemberRow | HolderRow] = [*tables.members.rows.values(), *tables.holders.rows.values()]
    for row in rows:
        names_of.setdefault(row.key_hash, set()).add(row.name)
    for key in tables.holders_named.get(name, ()):
        holder = tables.holders.rows[key]
        has_lost_name = member is not None or holder.state == REPLACED
        is_other_host = has_lost_name and len(names_of[holder.key_hash]) > 1  # it was renamed
        if not is_other_host and not (member is not None and member.key_hash == holder.key_hash):
            keys.add(holder.key_hash)
    members = [row for row in tables.members.rows.values() if row.key_hash in keys]
    holders = [row for row in tables.holders.rows.values() if row.key_hash in keys]
    namesakes: dict[str, set[str]] = {one.lower(): set() for key in keys for one in names_of.get(key, ())}
    namesakes[name.lower()] = set()
    for row in rows:
        if row.key_hash not in keys and row.name.lower() in namesakes:
            namesakes[row.name.lower()].add(row.key_hash)
    contested = {one for one, others in namesakes.items() if others}
    spared = {one for key in namesakes[name.lower()] for one in names_of[key]} - {name}
    if successors := [row.name for row in _members_named(tables, name) if row.key_hash not in keys]:
        spared.update(successors)
    else:
        contested.discard(name.lower())  # the operator means the name's last owner
    held = {one for holder in holders for one in holder.hashes}
    return _Target(keys, members, holders, namesakes, contested, sorted(spared), held)


def _members_named(tables: Lookups, name: str) -> list[MemberRow]:
    return [row for row in tables.members_like(name, "", "") if row.name.lower() == name.lower()]


def _nothing_to_revoke(name: str, target: _Target) -> str:
    if renamed := [other for other in target.spared if other != name]:
        return f"nothing was revoked: a previous node named {name!r} was renamed; revoke it as {' or '.join(renamed)}"
    if target.spared:
        return f"nothing was revoked: no previous node is known under the name {name!r}"
    return f"no member is called {name!r}, and no key or token of a removed node is left to revoke"


async def _findings(node: ServerNode, target: _Target) -> list[_Finding]:
    tokens = await node.read(lambda tables: [*tables.tokens.rows.values(), *tables.suspended_tokens.rows.values()])
    findings = []
    async for token in each_in_slices(tokens):
        owner = _created_for(node.tables, token, node.datacenter)
        is_named = any(name in target.namesakes for name in _node_identities(token, node.datacenter))
        if owner in target.namesakes or is_named or token.hash in target.held:
            finding = await node.read(partial(_finding, token=token, owner=owner, target=target, site=node.datacenter))
            findings += [finding] if finding else []
    return findings


def _created_for(tables: Lookups, token: TokenRow, datacenter: str) -> str:
    """Return the lower-case name of the node whose agent token or generated token this is, or ""."""
    described = described_node(token)
    identities = _node_identities(token, datacenter)
    is_foreign = not identities and any(template == "node" for template, _, _ in token.identities)
    if described and not is_foreign and token.description.startswith(of_agent(described)):
        return described.lower()
    if described and is_generated(tables, token):
        return described.lower()
    for name in identities:
        if token.description.partition(",")[0].lower() == f"agent of {name}":
            return name
    return agent_node(token, datacenter)


def _node_identities(token: TokenRow, datacenter: str) -> list[str]:
    identities = (one for one in token.identities if one[0] in ("node", "builtin/node"))
    return [name for _, name, datacenters in identities if not datacenters or datacenter in datacenters]


def _finding(tables: Tables, token: TokenRow, owner: str, target: _Target, site: str) -> _Finding | None:
    """Decide whether a token ends. Return None for a token that only another node with the same name holds."""
    holders = tables.holders_of.get(token.hash, {})
    is_held = token.hash in target.held
    reason = ""
    if owner not in target.namesakes and token.method:
        reason = f"a login with {token.method} created it"
    elif owner not in target.namesakes:
        reason = f"it was created for node {owner}" if owner else "an operator created or changed it"
    elif not is_held and any(key in target.namesakes[owner] for _, key in holders):
        return None
    elif not is_held and owner in target.contested:
        reason = f"it may belong to another node named {owner}"
    elif not (holders or token.is_local or _node_identities(token, site)) and _has_other_sites(tables):
        reason = f"it may belong to a node named {owner} in another datacenter"
    return _Finding(token, sorted({name for name, key in holders if key not in target.keys}), reason)


def _has_other_sites(tables: Lookups) -> bool:
    return bool(followed(tables) or other_members(tables))


def _is_blocked_copy(tables: Lookups, token: TokenRow) -> bool:
    return tables.block_of(token) is not None and not is_own_token(tables, token)


async def _end_tokens(node: ServerNode, findings: list[_Finding]) -> None:
    """Delete the tokens. A secondary cannot delete a global token, and blocks it instead."""
    deleted = []
    copies = []
    for one in findings:
        valid = node.tables.tokens.get(one.token.accessor)
        if valid is not None and valid.hash != one.token.hash:
            continue  # a newer token has the AccessorID; the suspended one is deleted with its holder
        if valid is None or is_own_token(node.tables, valid):
            deleted.append(one.token.accessor)
        else:
            copies.append(one)
    if deleted:
        await node.own_write(DeleteTokens(tuple(deleted)), hold_s=2)
    for one in copies:
        try:
            await node.own_write(BlockToken(one.token.accessor), hold_s=2)
        except (Conflict, NotFound) as e:  # too many tokens are blocked, or the primary has just deleted this one
            one.reason = e.message


async def _remove_rows(
    node: ServerNode, name: str, target: _Target, take_out: Callable[[MemberRow], Awaitable[None]]
) -> None:
    for member in target.members:
        if member.name != name:
            await take_out(member)
    # A removed node's token could still register the node in the catalog.
    is_listed = node.tables.node_name(name) in node.tables.nodes.rows
    if target.holders and is_listed and not _members_named(node.tables, name):
        await node.own_write(Deregister(node=name), hold_s=2)
    if removed := tuple(holder.key for holder in target.holders if holder.is_removed):
        await node.own_write(ForgetHolders(removed), hold_s=2)
    for member in target.members:
        if member.name == name:
            await take_out(member)


def _reported(tables: Lookups, finding: _Finding) -> RevokedToken:
    """Describe what has become of a token. One that the node had borrowed may have ended with its last holder."""
    token = finding.token
    stored = filter(None, (tables.tokens.get(token.accessor), tables.suspended_tokens.get(token.accessor)))
    if all(row.hash != token.hash for row in stored):
        outcome = "deleted"
        log.info("deleted a token of a revoked node", accessor=token.accessor)
    elif tables.block_of(token):
        outcome = "blocked"
    else:
        outcome = "valid"
    return {
        "accessor": token.accessor,
        "description": token.description[:DESCRIPTION_CHARS_MAX],
        "outcome": outcome,
        "reason": finding.reason if outcome == "valid" else "",
        "users": finding.users[:USERS_MAX],
    }


def _usable_join_tokens(tables: Lookups, keys: set[str], now_ms: int) -> list[str]:
    """Return the IDs of the join tokens that these keys have used, and that would admit another key."""
    usable = (row for row in tables.join_tokens.rows.values() if row.expires_ms > now_ms and len(row.keys) < row.uses)
    return sorted(row.id for row in usable if any(key in keys for key, _, _ in row.keys))
