"""Tells an agent this site's primary and the number of its local overrides, for `rostra doctor`."""

from __future__ import annotations

from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import MethodHandler, by_node_key, handle, method_table
from rostra.wire.caller import Caller
from rostra.wire.methods import NoArguments
from rostra.wire.methods.link_diagnosis import LINK_SITE_STATE, SiteState


def diagnosis_methods(node: ServerNode) -> dict[str, MethodHandler]:
    """Return the method table. The reply comes from this server's own state, so it needs no leader."""

    async def site_state(peer: Peer, request: NoArguments, caller: Caller | None) -> SiteState:
        tables = node.store.tables
        primary = tables.primary.get("")
        return {
            "level": tables.level,
            "primary": primary.datacenter if primary is not None else "",
            "blocked_tokens": len(tables.blocks.rows),
            "local_denies": len(tables.denies.rows),
        }

    return method_table(handle(LINK_SITE_STATE, site_state, by_node_key))
