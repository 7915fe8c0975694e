"""Deletes the hosts' tokens and their policies when a migration ends. `agent/front/tokens.py` creates them.

`server/migration/__init__.py` defines the terms.
"""

from __future__ import annotations

import asyncio

from rostra.runtime.concurrency.slices import ESSENTIAL, in_slices
from rostra.runtime.migration.host_policies import RULES
from rostra.runtime.observability.log import get
from rostra.server.migration.consul import Consul, Unavailable, for_each
from rostra.server.node.server_node import ServerNode
from rostra.server.state.access.acl import DeletePolicy, DeleteTokens

log = get("migration")

CONSUL_S = 10.0


async def delete_host_tokens(node: ServerNode, consul: Consul | None) -> None:
    """Delete them in Rostra and, if it is given and responds, in Consul."""
    policies = await node.read(lambda tables: {row.id for row in tables.policies.rows.values() if row.name in RULES})
    if not policies:
        return
    accessors: list[str] = []
    async for rows in in_slices(await node.read(lambda tables: list(tables.tokens.rows.values())), lane=ESSENTIAL):
        if some := tuple(row.accessor for row in rows if row.policies and policies.issuperset(row.policies)):
            await node.own_write(DeleteTokens(some))
            accessors += some
    for policy_id in sorted(policies):
        await node.own_write(DeletePolicy(policy_id))
    if consul is None:
        return
    try:
        async with asyncio.timeout(CONSUL_S):
            paths = [f"acl/policy/{one['ID']}" for one in await consul.get("acl/policies") if one["Name"] in RULES]
            paths += [f"acl/token/{accessor}" for accessor in accessors]
            await for_each(paths, lambda path: consul.request("DELETE", path))
    except (Unavailable, TimeoutError):
        log.warn("cannot delete the hosts' tokens in Consul", hint="delete the policies rostra-migration-* there")
