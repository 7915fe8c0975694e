"""Renews this server's certificate from the cluster CA, and records in the Raft log which CAs this server trusts.

`server/wiring/` supervises the task. The certificate is issued in the same way as an agent's (`node_certificates.py`),
so renewal waits until this server is in the replicated member list. It needs no leader, because the CA's key is in
this server's own state. Servers therefore recover from any downtime.
"""

import asyncio
from functools import partial

from rostra.runtime.clocks.timestamps import show_time
from rostra.runtime.clocks.trusted_clock import is_in_future
from rostra.runtime.clocks.wall_clock import WallClock
from rostra.runtime.concurrency.backoff import NO_JITTER, Backoff
from rostra.runtime.concurrency.tasks import shield, wait_at_most
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as logging
from rostra.runtime.tls.identity import NodeIdentity, describe_lapse, has_lapsed
from rostra.runtime.tls.node_role import is_client_only
from rostra.server.ca.issue import life_of
from rostra.server.ca.node_certificates import NodeCertificates
from rostra.server.node.server_node import ServerNode
from rostra.server.state.membership.cluster_ca import trust_of
from rostra.wire.errors import NoLeader, RostraError, Timeout

log = logging.get("server")

PART = "server certificate"
#: How often the server checks whether its certificate needs renewal and its report is still current.
EVERY_S = 60.0
#: Retries start fast: a node that joins with a token needs a new server to have its certificate right after bootstrap.
RETRY_MIN_S = 0.05
RETRY_S = 1.0


class OwnCertificate:
    """The renewal task for this server's certificate. `name` is the server's node name, and `version` its release."""

    def __init__(
        self, identity: NodeIdentity, node: ServerNode, certificates: NodeCertificates, name: str, version: str
    ) -> None:
        self._identity = identity
        self._node = node
        self._certificates = certificates
        self._name = name
        self._version = version
        self._trust_changed = asyncio.Event()

    def trust_changed(self) -> None:
        """Wake the task, because the cluster CA is being rotated."""
        self._trust_changed.set()

    async def keep(self) -> None:
        """Renew this server's certificate and report which CAs it trusts whenever necessary, until cancelled."""
        wall = WallClock(self._node.trusted_clock.now)
        backoff = Backoff(RETRY_MIN_S, RETRY_S, factor=1.3, jitter=NO_JITTER)
        while True:
            self._trust_changed.clear()
            try:
                is_done = await self._certify()
            except NoLeader, Timeout:
                is_done = False
            except RostraError as e:
                problem = f"this server cannot renew its certificate from the cluster CA: {e.message}"
                conditions.report(PART, problem, "Check this server's clock, and tls/ in its data directory.")
                is_done = False
            if not is_done or self._identity.is_due(wall.now()):
                await asyncio.sleep(backoff.next_s())
                continue
            backoff.reset()
            conditions.clear(PART)
            due = wall.until(self._identity.renew_at, self._trust_changed, begin=self._identity.valid_from)
            await wait_at_most(EVERY_S, due)

    async def _certify(self) -> bool:
        """Renew the certificate if due, and report which CAs this server trusts. Return False if it is too early."""
        if self._node.raft is None:  # the replay of the Raft log passes through CAs that have since been retired
            return False
        identity = self._identity
        tables = self._node.store.tables
        cluster = tables.cluster.get("")
        member = tables.members.get(self._name)
        if cluster is None or not cluster.ca_cert_pem or member is None or member.key_hash != identity.key_hash:
            self._report_lapse()
            return False
        was_admitted = member.role == "server" and is_client_only(identity.cert_path)
        if was_admitted or self._is_due(cluster.ca_cert_pem) or not identity.trusts(*trust_of(tables)):
            answer = await self._certificates.certificate_for(member, identity.public_key, member.address)
            pems = answer["cert_pem"], answer["anchors_pem"]
            install = partial(identity.install_certificate, *pems, trust_enrolment=answer["trusts_secret"])
            installing = asyncio.ensure_future(asyncio.to_thread(install))
            try:
                await shield(installing)
            finally:
                await installing  # a thread cannot be cancelled, and a stopped server must write no more files
            log.info("renewed the certificate from the cluster CA", renew_at=show_time(identity.renew_at))
        # The report also stores the version. The row may still have the one from before a bootstrap or an upgrade.
        member = member._replace(version=self._version)
        await self._certificates.report(member, identity.anchor_hashes, identity.issuer)
        return member.role == "server"  # otherwise this server has not applied its own admission yet

    def _report_lapse(self) -> None:
        """Report a lapsed certificate, which this server cannot renew because its state lacks it or the CA."""
        if has_lapsed(expires_at := self._identity.expires_at):
            problem, remedy = describe_lapse(self._name, expires_at, is_server=True)
            remedy = f"Stop this server, and remove {self._identity.key_path.with_name('issued.pem')}. {remedy}"
            conditions.report(PART, problem, remedy, is_critical=True)

    def _is_due(self, ca_pem: str) -> bool:
        if not self._identity.is_enrolled:
            return True
        clock = self._node.trusted_clock.read()
        if clock.now_ms / 1000 > self._identity.expires_at:
            return True  # comparing clocks needs a certificate that the other servers accept
        if not (clock.is_steady or clock.ahead_s) or is_in_future(life_of(ca_pem)[0], clock.now_ms):
            return False  # the clock may be wrong instead of the certificate
        return self._identity.is_due(clock.now_ms / 1000)
