"""Predicts which running services and agents a restore would leave without the token that they use.

The servers know which nodes hold a generated token (`state/access/token_holders.py`). A node also lists other tokens
that it no longer uses, so for those the servers only tell which services they may register.
"""

from collections.abc import Iterable
from functools import partial
from types import SimpleNamespace
from typing import cast

from msgspec import Struct

from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.runtime.concurrency.slices import each_in_slices
from rostra.server.federation.replication.protocol import Rows
from rostra.server.node.policies import when_compiled
from rostra.server.node.server_node import ServerNode
from rostra.server.state.access.acl import RoleRow, TokenRow
from rostra.server.state.access.generated_tokens import is_generated
from rostra.server.state.access.token_holders import holder_of
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.resource import Pair
from rostra.server.state.engine.rows import MemberRow, ServiceRow
from rostra.server.state.tables import Tables
from rostra.wire.conventions.local_accessor import local_accessor, service_accessor
from rostra.wire.methods.backup import TokenLoss


class _ChangedToken(Struct, frozen=True):
    """A token with its permissions now and after the restore. `after` is None if its secret would be unknown."""

    token: TokenRow
    now: PolicyAuthorizer
    after: PolicyAuthorizer | None

    def loses(self, resource: str, name: str) -> bool:
        """Return whether a rule lets the token write a service or node now, but not after the restore."""
        has_rule = self.now.decides(resource, name) is not None and self.now.may("write", resource, name)
        return has_rule and (self.after is None or not self.after.may("write", resource, name))


async def token_losses(node: ServerNode, restored: Rows) -> list[TokenLoss]:
    """List the affected services and agents of alive members, the certain ones first.

    `restored` has the tokens, suspended tokens, roles and policies as they would be after the restore.
    """
    changed = await _changed_tokens(node, restored)
    if not changed:
        return []
    # A token with `acl:write` is an operator's. It could register anything, so it says nothing about a service.
    unplaced = {
        (one.now, one.after): one
        async for one in each_in_slices(changed.values())
        if not is_generated(node.tables, one.token) and not one.now.acl_write()
    }
    suspects: dict[Pair, TokenRow | None] = {}
    losses = []
    async for member in each_in_slices([row for row in node.tables.members.rows.values() if row.status == "alive"]):
        held = [changed[one] for one in holder_of(node.tables, member).hashes if one in changed]
        held = [one for one in held if is_generated(node.tables, one.token)]
        async for service in each_in_slices([None, *await node.read(partial(_services_on, member))]):
            wanted = ("service", service.name) if service else ("node", member.name)
            own = _own_token(node.tables, service) if service else None
            known = held if own is None else filter(None, [changed.get(own.hash)])
            if token := await _first_to_lose(known, wanted):
                losses.append(_loss(member, service, token, is_certain=True))
            elif own is None:
                if wanted not in suspects:
                    suspects[wanted] = await _first_to_lose(unplaced.values(), wanted)
                if token := suspects[wanted]:
                    losses.append(_loss(member, service, token, is_certain=False))
    return sorted(losses, key=lambda loss: (not loss["is_certain"], loss["node"], loss["service_id"]))


async def _changed_tokens(node: ServerNode, restored: Rows) -> dict[str, _ChangedToken]:
    """Return the valid tokens, by hash, that would disappear or get other permissions."""
    if node.tokens is None or "tokens" not in restored:
        return {}
    saved = [*restored["suspended_tokens"].values(), *restored["tokens"].values()]  # a present holder resumes its own
    by_hash = {row.hash: row async for row in each_in_slices(saved)}
    tables_after = cast(Lookups, SimpleNamespace(policies=restored["policies"], roles=restored["roles"]))
    authorizer = node.tokens.authorizer
    changed = {}
    async for token in each_in_slices(await node.read(lambda tables: list(tables.tokens.rows.values()))):
        later = by_hash.get(token.hash)
        if token.hash and (later is None or _links(node.tables, token) != _links(tables_after, later)):
            now = await when_compiled(lambda: authorizer(node.tables, token))  # noqa: B023
            after = await when_compiled(partial(authorizer, tables_after, later)) if later else None
            changed[token.hash] = _ChangedToken(token, now, after)
    return changed


def _links(tables: Lookups, token: TokenRow) -> list[object]:
    """Return the identities and policies from which a token has its permissions."""
    owners: list[TokenRow | RoleRow] = [token, *filter(None, map(tables.roles.get, token.roles))]
    return [(owner.identities, [tables.policies.get(one) for one in owner.policies]) for owner in owners]


def _services_on(member: MemberRow, tables: Tables) -> list[ServiceRow]:
    """Return the instances that a member's agent has registered. The servers register `consul` without a token."""
    name = tables.node_name(member.name)
    return [tables.services.rows[name, one] for one in tables.services_on.get(name, ()) if one != "consul"]


def _own_token(tables: Lookups, service: ServiceRow) -> TokenRow | None:
    """Return the token that `-create-token` has created for an instance, or for the instance whose sidecar it is."""
    for service_id in filter(None, (service.id, (service.proxy or {}).get("destination_service_id"))):
        accessor = service_accessor(service.node, str(service_id))
        if token := tables.tokens.get(local_accessor(accessor)) or tables.tokens.get(accessor):
            return token
    return None


async def _first_to_lose(candidates: Iterable[_ChangedToken], wanted: Pair) -> TokenRow | None:
    async for one in each_in_slices(candidates):
        if one.loses(*wanted):
            return one.token
    return None


def _loss(member: MemberRow, service: ServiceRow | None, token: TokenRow, *, is_certain: bool) -> TokenLoss:
    return {
        "node": member.name,
        "service_id": service.id if service else "",
        "accessor": token.accessor,
        "is_certain": is_certain,
    }
