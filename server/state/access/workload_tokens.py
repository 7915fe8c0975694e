"""Recognizes the tokens of agents and services, and keeps them when their site begins to follow a primary."""

from typing import ClassVar

from msgspec import Struct

from rostra.server.state.access.acl import TokenRow, delete_token, permissions_changed
from rostra.server.state.engine.transaction import ServerCommand, Tx

DNS_IDENTITY = ("builtin/dns", "", ())
_WORKLOAD_TEMPLATES = ("node", "service", "builtin/node", "builtin/service", "builtin/api-gateway", "builtin/dns")


def agent_node(token: TokenRow, datacenter: str) -> str:
    """Return the node's name if the token has the identities that Rostra gives to one agent, and otherwise ""."""
    nodes = [one for one in token.identities if one[0] == "node"]
    is_agent = len(nodes) == 1 and nodes[0][2] == (datacenter,) and DNS_IDENTITY in token.identities
    return nodes[0][1] if is_agent else ""


def is_workload_token(token: TokenRow) -> bool:
    """Return True if a token has only identities of nodes, services and DNS, so that it depends on no policy."""
    if not token.hash or not token.identities or token.policies or token.roles:
        return False
    return all(template in _WORKLOAD_TEMPLATES for template, _, _ in token.identities)


class LocalizeTokens(Struct, ServerCommand, frozen=True):
    """Make global tokens local, so that replication does not delete them. Their secrets stay valid."""

    kind: ClassVar[str] = "acl.localize-tokens"
    accessors: tuple[tuple[str, str], ...]  # each token's AccessorID, before and afterwards
    with_policies: bool = False  # also tokens that have policies or roles

    def apply(self, tx: Tx) -> None:
        tokens = tx.tables.tokens
        for old, new in self.accessors:
            row = tokens.get(old)
            if row is None or row.is_local or tx.tables.block_of(row):
                continue
            if not self.with_policies and not is_workload_token(row):
                continue
            if new != old:
                delete_token(tx, old)
                delete_token(tx, new)
            tx.put(tokens, new, row._replace(accessor=new, is_local=True, modify_index=tx.index))
        permissions_changed(tx)
