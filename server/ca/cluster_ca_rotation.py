"""Rotates the cluster CA (the CA that issues node certificates) without downtime.

An operator starts a rotation at any server. When all nodes trust the new CA, the leader makes it the issuer. When all
nodes have a certificate from the new CA, the leader drops the previous CA. This module also reports which nodes a
rotation is waiting for. See `state/membership/cluster_ca.py`.
"""

import asyncio

from rostra.runtime.clocks.timestamps import show_time
from rostra.runtime.clocks.trusted_clock import is_in_future
from rostra.runtime.concurrency.slices import in_slices
from rostra.runtime.observability import conditions
from rostra.runtime.observability.log import get
from rostra.server.ca.issue import backdate_root, create_cluster_ca, life_of, should_backdate
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import handle, method_table, operator_read, operator_write
from rostra.server.state.membership.cluster import CLUSTER_CA_KEY
from rostra.server.state.membership.cluster_ca import (
    BeginClusterCa,
    ClusterCaRow,
    GoOnWithClusterCa,
    TrustSecret,
    awaited,
    hash_of,
    trust_of,
)
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest
from rostra.wire.methods import Done, NoArguments
from rostra.wire.methods.ca import (
    CLUSTER_CA_ROTATE,
    CLUSTER_CA_STATUS,
    CLUSTER_CA_TRUST_SECRET,
    ClusterCaStatus,
    SecretTrust,
)

log = get("cluster-ca")

PART = "cluster CA"
#: The leader renews its report in every round, so the report ends with its leadership.
REPORTED_S = 10.0
#: How long before the CA expires the leader asks for a rotation.
EXPIRY_WARNING_MS = 90 * 86_400_000
#: Limit on the nodes that one reply lists.
SHOWN_MAX = 256


class ClusterCa:
    def __init__(self, node: ServerNode) -> None:
        self._node = node
        self.table = method_table(
            handle(CLUSTER_CA_STATUS, self.status, operator_read),
            handle(CLUSTER_CA_ROTATE, self.rotate, operator_write),
            handle(CLUSTER_CA_TRUST_SECRET, self.trust_secret, operator_write),
        )

    async def care(self) -> None:
        """Advance the rotation if all nodes are ready. The leader calls this periodically. Raises RostraError."""
        tables = self._node.store.tables
        row = tables.cluster_ca.get("")
        if row is None or not (row.next_pem or row.former_pem):
            if not self._report_expiry():
                await self._replace_if_not_yet_valid()
            return
        async for some in in_slices(list(tables.members.rows.values())):
            if awaited(tables, some):
                return
        is_used = bool(row.former_pem)
        await self._node.own_write(GoOnWithClusterCa(is_used), hold_s=2)
        done = (
            "the previous cluster CA is no longer trusted" if is_used else "the new cluster CA issues the certificates"
        )
        log.info(done, ca=hash_of(trust_of(tables).ca_pem))

    def _report_expiry(self) -> bool:
        """Report a CA that has expired or expires soon. Return whether it was reported."""
        ca_pem = trust_of(self._node.tables).ca_pem
        now_ms = self._node.wall_ms()
        if not ca_pem or (ends_ms := life_of(ca_pem)[1]) > now_ms + EXPIRY_WARNING_MS:
            return False
        has_expired = ends_ms <= now_ms
        verb = "expired" if has_expired else "expires"
        conditions.report(
            PART,
            f"the cluster CA {verb} at {show_time(ends_ms / 1000)}; HTTPS clients reject an expired CA",
            "Check the servers' clocks. If they are right, run: rostra operator cluster-ca rotate",
            is_critical=has_expired,
            for_s=REPORTED_S,
        )
        return True

    async def _replace_if_not_yet_valid(self) -> None:
        """Rotate to a backdated copy of the CA. This can wait for a certain time, because nodes ignore the date."""
        node = self._node
        ca_pem = trust_of(node.tables).ca_pem
        key_pem = node.store.secret(CLUSTER_CA_KEY)
        clock = node.trusted_clock.read()
        if not ca_pem or not key_pem or not is_in_future(life_of(ca_pem)[0], clock.now_ms):
            conditions.clear(PART)
            return
        conditions.report(
            PART,
            f"the cluster CA is not valid until {show_time(life_of(ca_pem)[0] / 1000)}; HTTPS clients reject it",
            "Check the servers' clocks. If they are right, wait an hour, or run: rostra operator cluster-ca rotate",
            for_s=REPORTED_S,
        )
        if clock.is_certain and should_backdate(ca_pem, clock.now_ms):
            cert_pem = await asyncio.to_thread(backdate_root, ca_pem, key_pem, clock.now_ms)
            await node.own_write(BeginClusterCa(cert_pem, key_pem), hold_s=2)
            log.warn("replacing the cluster CA, which is not valid yet", to=hash_of(cert_pem))

    async def status(self, peer: Peer, args: NoArguments, caller: Caller | None) -> ClusterCaStatus:
        await self._node.barrier("default")
        tables = self._node.store.tables
        row = tables.cluster_ca.get("") or ClusterCaRow()
        members = list(tables.members.rows.values())
        waits_for = [one async for some in in_slices(members) for one in awaited(tables, some)]
        if row.next_pem:
            step = "known"
        elif row.former_pem:
            step = "used"
        else:
            step = ""
        return {
            "ca": hash_of(trust_of(tables).ca_pem),
            "step": step,
            "since_ms": row.since_ms,
            "trusts_secret": row.trusts_secret,
            "awaited": [[one.name, one.status, one.version, one.role] for one in waits_for[:SHOWN_MAX]],
            "more": max(0, len(waits_for) - SHOWN_MAX),
        }

    async def rotate(self, peer: Peer, args: NoArguments, caller: Caller | None) -> Done:
        cert_pem, key_pem = await asyncio.to_thread(create_cluster_ca, self._node.wall_ms())
        await self._node.own_write(BeginClusterCa(cert_pem, key_pem))
        log.info("cluster CA rotation started", to=hash_of(cert_pem))
        return ()

    async def trust_secret(self, peer: Peer, args: SecretTrust, caller: Caller | None) -> Done:
        if type(args["trusts"]) is not bool:
            raise BadRequest("trusts must be true or false")
        await self._node.own_write(TrustSecret(args["trusts"]))
        log.info("enrolment with `encrypt` is enabled" if args["trusts"] else "enrolment with `encrypt` is disabled")
        return ()
