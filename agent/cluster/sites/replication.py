"""Asks the servers whether their datacenter follows a primary, and how replication is doing."""

from rostra.agent.cluster.interface import Servers
from rostra.server.state.federation.link import LINKS_MAX
from rostra.wire.caller import Caller
from rostra.wire.errors import Denied, Internal, Timeout
from rostra.wire.methods.replication import REPLICATION_BEHIND, REPLICATION_STATUS, ReplicationStatus

#: The time limit of `secondaries_behind`. The primary's servers wait up to 1.5 s for the secondaries.
BEHIND_S = 4.0


async def replication_status(servers: Servers, caller: Caller) -> ReplicationStatus:
    """Return the state of replication.

    An unknown token counts as anonymous, because it may be one that has not been replicated.
    """
    try:
        return await servers.call(REPLICATION_STATUS, {}, caller=caller)
    except Denied:
        return await servers.call(REPLICATION_STATUS, {}, caller=Caller())


async def secondaries_behind(servers: Servers, caller: Caller) -> list[str]:
    """Return the secondaries that lack the primary's current state after a short wait. Raises RostraError."""
    try:
        try:
            names = await servers.call(REPLICATION_BEHIND, {}, caller=caller, timeout_s=BEHIND_S)
        except Denied:  # the caller may just have deleted its own token
            names = await servers.call(REPLICATION_BEHIND, {}, caller=Caller(), timeout_s=BEHIND_S)
    except Timeout:
        raise Timeout(f"the primary did not respond within {BEHIND_S:g} s") from None
    if not isinstance(names, list | tuple):
        raise Internal("the primary's response is malformed")
    return [str(name)[:64] for name in names[:LINKS_MAX]]
