"""Another site's copy of the replicated data: how it differs from this site's, and which of the two is newer."""

import hmac
from collections.abc import Callable
from hashlib import blake2b

from msgspec import Struct

from rostra.server.federation.replication.comparison import Difference, differences, listed, pairs_of
from rostra.server.federation.replication.plan import HASH_KEYS_MAX
from rostra.server.federation.replication.protocol import Buckets, Rows, Stopped, copy_rows
from rostra.server.federation.replication.receiver import Batch, Receiver
from rostra.server.node.server_node import ServerNode
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.federation.lineage import Lineage, lineage_of
from rostra.server.state.federation.primary import PrimaryRow
from rostra.wire.conventions.site_changes import SiteChanges
from rostra.wire.errors import Conflict
from rostra.wire.rpc import ByteStream


class OwnCopy(Struct, frozen=True):
    """This site's replicated data at one index."""

    site: str
    rows: Rows
    lineage: Lineage
    buckets: Buckets

    @classmethod
    async def of(cls, node: ServerNode) -> OwnCopy:
        rows, lineage = await node.read(lambda tables: (copy_rows(tables), lineage_of(tables, node.store.index)))
        return await cls.of_rows(node.tables, rows, lineage)

    @classmethod
    async def of_rows(cls, tables: Lookups, rows: Rows, lineage: Lineage) -> OwnCopy:
        return cls(tables.cluster.rows[""].datacenter, rows, lineage, await Buckets.of(rows))


class OtherCopy(Struct, frozen=True):
    """The data of `site`, which recognizes `primary`. `batch` has the changes that turn `own` into it."""

    site: str
    primary: PrimaryRow
    batch: Batch
    own: OwnCopy
    differences: list[Difference]

    @classmethod
    async def read(cls, receiver: Receiver, own: OwnCopy, now_ms: int) -> OtherCopy:
        """Read the first batch of a stream that was opened with the digests of `own`. Raises as `Receiver` does."""
        batch = await receiver.first_batch(own.buckets)
        found = await differences(pairs_of(own.rows, batch.changes), now_ms)
        return cls(receiver.site, receiver.primary, batch, own, found)

    @property
    def lacks_own_changes(self) -> bool:
        """True if this copy would undo changes that this site has."""
        is_superseded = self.batch.lineage.supersedes(self.own.lineage, self.own.site)
        return bool(self.differences) and (not is_superseded or self.has_lost_log)

    @property
    def has_newer_changes(self) -> bool:
        """True if this site's data would undo changes that the other site has."""
        return bool(self.differences) and not self.own.lineage.supersedes(self.batch.lineage, self.site)

    @property
    def continues_own_span(self) -> bool:
        """True if this site's data is a complete state from the current span of the other site, its primary."""
        if not self.own.lineage.spans or not self.batch.lineage.spans:
            return False
        writer, _, stored_index, _ = self.own.lineage.spans[-1]
        return writer == self.primary and self.batch.lineage.spans[-1][1] <= stored_index

    @property
    def has_lost_log(self) -> bool:
        """True if the primary went back without beginning a span, as with an older disk image or a quorum recovery.

        Every real change has a higher index than the last state that this site has stored. Later writes at the primary
        can hide this sign; the terms of the lineage show the loss regardless.
        """
        own = self.own.lineage
        other = self.batch.lineage
        if not self.continues_own_span or own.position is None or other.position is None:
            return False
        stored_index = own.spans[-1][2]
        last_change = other.position[1]
        return any(
            last_change < own.position[1] or (last_change if new is None else new.modify_index) <= stored_index
            for old, new in self.differences
            if old is None or new is None or old.modify_index != new.modify_index
        )

    async def changes_here(self) -> SiteChanges:
        """List what this site would lose and get back if it took the other site's data."""
        return await listed(self.own.site, self.differences)

    async def changes_there(self, *, waits: bool) -> SiteChanges:
        """List what the other site would lose and get back if it took this site's data."""
        return await listed(self.site, ((new, old) for old, new in self.differences), waits=waits)


async def fetch_copy(
    site: str, open_stream: Callable[..., ByteStream], tables: Lookups, own: OwnCopy, now_ms: int, *, any_role: bool
) -> OtherCopy:
    """Compare with `site`, without changing either site. Raises RostraError.

    `open_stream` takes the arguments of a replication stream. Without `any_role`, a site that is a secondary refuses.
    """
    proofs = [membership_proofs(tables, tables.cluster.rows[""].cluster_id)] if any_role else []
    stream = open_stream(own.buckets.digests(), True, *proofs)
    try:
        return await OtherCopy.read(Receiver(site, stream, lambda: tables), own, now_ms)
    except Stopped as e:
        raise Conflict(str(e)) from None
    finally:
        stream.close()


def membership_proofs(tables: Lookups, cluster_id: str) -> list[bytes]:
    """Return a proof for each ACL hash key that the cluster with this ID holds it. Only replication copies keys."""
    keys = sorted({*tables.hash_keys.rows, *(row.key for row in tables.acl.rows.values())})
    return [
        blake2b(cluster_id.encode(), key=blake2b(key.encode()).digest(), person=b"rostra-member").digest()
        for key in keys
    ]


def is_member(tables: Lookups, cluster_id: str, proofs: object) -> bool:
    """Return True if the proofs show that a cluster has had this site's ACLs, or if this site has none."""
    if not isinstance(proofs, tuple | list):
        return False
    expected = membership_proofs(tables, cluster_id)
    given = [proof for proof in proofs[: HASH_KEYS_MAX + 1] if type(proof) is bytes]
    return not expected or any(hmac.compare_digest(proof, own) for proof in given for own in expected)
