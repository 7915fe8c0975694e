"""Decides whether a secondary may take its primary's data, or must stop and wait for an operator.

Each message names the way that keeps this site's data first.
"""

from rostra.server.federation.replication.comparison import summary
from rostra.server.federation.replication.other_copy import OtherCopy
from rostra.server.federation.replication.protocol import Ahead, Stopped
from rostra.server.node.server_node import ServerNode
from rostra.server.state.federation.lineage import Lineage, LineageRow, MarkForked, stored_lineage
from rostra.wire.errors import NoLeader
from rostra.wire.values.shell import shell_words


async def check_consent(node: ServerNode, other: OtherCopy) -> None:
    """Raise Stopped unless the primary's data, `other`, may replace this site's."""
    name = other.site
    recorded = node.tables.primary.get("")
    if recorded is None or node.followed != name or other.primary.datacenter != name:
        raise NoLeader(f"{name} is no longer the primary")
    if recorded.federation_id not in ("", other.primary.federation_id):
        raise Ahead(
            f"{name} has the data of another federation than the one that this datacenter has followed, perhaps"
            f" because it was set up again. {_choices(other)}"
        )
    if other.primary.epoch < recorded.epoch:
        raise Ahead(
            f"{name} is at epoch {other.primary.epoch}, but this datacenter has followed epoch {recorded.epoch}."
            f" If another datacenter is the primary now, follow that one. {_choices(other)}"
        )
    if not recorded.federation_id and any(own is not None for own, _ in other.differences):
        raise await has_newer_data(other)
    row = stored_lineage(node.tables)
    if not other.lacks_own_changes or _is_accepted(row, other):
        return
    if row.position is not None and not row.is_forked and other.has_lost_log:
        await node.own_write(MarkForked(row.position), hold_s=2)  # the primary's later writes would hide the evidence
    raise await has_newer_data(other)


async def has_newer_data(other: OtherCopy) -> Ahead:
    """Return the reason for not following a primary that lacks changes of this site."""
    finding = f"this datacenter has newer data than {other.site}"
    effect = summary(await other.changes_here())
    return Ahead(f"{finding}: following it would {effect}. {_choices(other)}", f"{finding}. {_choices(other)}")


def still_independent(primary: str) -> Stopped:
    """Return the reason why an independent site does not follow its `primary_datacenter`."""
    return Stopped(
        f"primary_datacenter is {primary}, but this datacenter is independent, because it has its own data or was"
        " created by a release that ignored the setting. To keep it so, remove the setting. To take the ACLs, entries"
        f" and intentions of {primary} instead, run `rostra link follow {shell_words(primary)}`"
    )


def _is_accepted(row: LineageRow, other: OtherCopy) -> bool:
    """Return True if an operator has agreed to replace exactly this data with the primary's or an earlier state."""
    if row.accepted is None or row.accepted_digest not in (b"", other.own.buckets.digest()):
        return False
    return other.batch.lineage.supersedes(Lineage(row.accepted), other.own.site)


def _choices(other: OtherCopy) -> str:
    own = other.own.site  # by name, because the primary shows this text too
    return (
        f"To keep the data of {own}, run `rostra link promote` in {own}, and then"
        f" `rostra link follow {shell_words(own)}` in {other.site}. To discard it, run"
        f" `rostra link follow {shell_words(other.site)}` in {own}. Each command first lists what it would change"
    )
