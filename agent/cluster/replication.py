"""Asks the servers whether their datacenter follows a primary, and how replication is doing."""

from __future__ import annotations

from rostra.agent.cluster.interface import Servers
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied
from rostra.wire.methods.replication import REPLICATION_STATUS, ReplicationStatus


async def replication_status(servers: Servers, caller: Caller) -> ReplicationStatus | None:
    """Return the state of replication, or None if the servers are too old to follow a primary.

    An unknown token counts as anonymous, because it may be one that has not been replicated.
    """
    try:
        return await servers.call(REPLICATION_STATUS, {}, caller=caller)
    except Denied:
        return await servers.call(REPLICATION_STATUS, {}, caller=Caller())
    except BadRequest:
        return None
