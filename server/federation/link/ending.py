"""Tells the other site why a link has ended, and records what that site tells this one."""

from rostra.runtime.observability.log import get
from rostra.server.node.server_node import ServerNode
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.federation.link import TERMINATED, LinkRow, SetLink
from rostra.server.state.federation.link_admission import REMOVED
from rostra.server.state.federation.link_withdrawal import TerminateLink, WithdrawLink, sponsored_by
from rostra.wire.values.shell import shell_words

log = get("link")

#: Why a site has no link, besides `REMOVED`: the link was withdrawn, or the site has no record of it.
WITHDRAWN = "withdrawn"
UNKNOWN = "unknown"


def ending_of(tables: Lookups, cluster_id: str) -> str:
    """Return why this site has no link to a cluster."""
    ended = tables.ended_links.get(cluster_id)
    if ended is None:
        return UNKNOWN
    return WITHDRAWN if ended.withdrawn_by else REMOVED


async def withdraw(node: ServerNode, row: LinkRow, told_by: str) -> bool:
    """Remove an introduced link, and return whether that was done. Raises RostraError."""
    is_done = await node.own_write(WithdrawLink(row.name, row.create_index), hold_s=2)
    if is_done:
        log.info("removed an introduced link", datacenter=row.name, by=told_by)
    return is_done


async def record_ending(node: ServerNode, row: LinkRow, ending: str) -> None:
    """Record that the other site no longer has the link, unless it was made again since `row`. Raises RostraError."""
    if ending == WITHDRAWN and await withdraw(node, row, row.name):
        return
    reason = f"{row.name} has removed the link; run `rostra link remove {shell_words(row.name)}`, or link again"
    if row.is_peer:
        reason = (
            f"the peer has deleted the peering; run `rostra peering delete -name {shell_words(row.name)}`, or peer"
            " again"
        )
    command: SetLink | TerminateLink
    if ending == REMOVED and not row.is_peer:
        command = TerminateLink(row.name, row.create_index, reason)
        withdrawn = sponsored_by(node.tables, row.name)
    else:
        command = SetLink(row.name, {"state": TERMINATED, "reason": reason}, exists=True, cas=row.modify_index)
        withdrawn = []
    if await node.own_write(command, hold_s=2):
        log.warn("link is not active", datacenter=row.name, state=TERMINATED, reason=reason)
        for name in withdrawn:
            log.info("removed an introduced link", datacenter=name, by=row.name)
