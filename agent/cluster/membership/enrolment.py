"""Obtains and renews a client agent's node certificate, and reports to the servers which CAs the node trusts.

A node needs the cluster's shared secret only to enrol, that is, to get its first certificate from the cluster CA. After
that, the node presents its certificate and trusts the CA, so the secret can be rotated or removed. On a server node,
the separate server process renews the certificate, and the agent only reloads it (`follow_server_certificate`).
"""

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable

from rostra.agent.cluster.interface import Servers
from rostra.runtime.clocks.timestamps import show_time
from rostra.runtime.clocks.wall_clock import WallClock
from rostra.runtime.concurrency.backoff import NO_JITTER, Backoff
from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as _log
from rostra.runtime.tls.identity import NodeIdentity, describe_lapse, has_lapsed
from rostra.runtime.tls.validity import CLOCK_REMEDY
from rostra.server.state.engine.rows import read_row
from rostra.server.state.membership.cluster_ca import Trust, TrustRow
from rostra.wire.errors import BadRequest, NoLeader, RostraError, Timeout
from rostra.wire.methods.ca import NODE_CERTIFICATE, NODE_REPORT_ANCHORS
from rostra.wire.reasons import Reason

log = _log.get("enrolment")

PART = "node certificate"
#: How often to check for a due renewal and to repeat the report.
EVERY_S = 600.0
RETRY_MIN_S = 2.0
RETRY_MAX_S = 300.0
RELOAD_EVERY_S = 60.0
RELOAD_AGAIN_S = 0.5


class Certificate:
    """Keeps one node's certificate valid. Call `kick` after each new connection to a server."""

    def __init__(
        self,
        identity: NodeIdentity,
        servers: Servers,
        *,
        wall: WallClock | None = None,
        prove: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """`prove` opens a new connection, and raises RostraError if the server rejects the new certificate."""
        self._identity = identity
        self._servers = servers
        self._wall = wall or WallClock()
        self._prove = prove
        self._wake = asyncio.Event()
        self._trust: TrustRow | None = None  # as the servers have said last
        self._is_proven = True  # some server has taken the present certificate
        self._is_of_former_ca = False  # the servers no longer accept its CA
        self._reconnected = asyncio.Event()
        self._limited = _log.RateLimited(log, 600.0)

    def kick(self) -> None:
        self._wake.set()
        self._reconnected.set()

    def refused(self, reason: Reason) -> None:
        """Handle a server's rejection of this node's connection.

        If `reason` says that the node's certificate is from a previous CA, trigger a request for a new certificate.
        """
        if reason is Reason.PREVIOUS_CA:
            self._is_of_former_ca = True
            self._wake.set()

    async def keep(self) -> None:
        """Renew the certificate whenever it is due, until cancelled."""
        backoff = Backoff(RETRY_MIN_S, RETRY_MAX_S, jitter=NO_JITTER)
        while True:
            if not self._servers.connected and not self._is_of_former_ca:
                await self._until_due()
            try:
                if self._is_of_former_ca:
                    self._is_of_former_ca = False
                    await asyncio.to_thread(self._identity.discard_certificate)
                    log.warn("the servers have another cluster CA; enrolling again with the shared secret")
                await self.renew()
                if self._wall.now() < self._identity.valid_from:
                    problem = f"the new certificate is not valid until {show_time(self._identity.valid_from)}"
                    conditions.report(PART, problem, CLOCK_REMEDY)
                    raise BadRequest(problem)
                conditions.clear(PART)
                if self._wall.now() >= self._identity.renew_at:
                    raise BadRequest(
                        "the new certificate is already due for renewal: this host's clock differs from the servers'"
                    )
            except RostraError as e:
                if not isinstance(e, (NoLeader, Timeout)):
                    self._limited.warn("no certificate from the cluster CA yet; retrying", reason=e.message)
                await self._fall_back()
                await self._wait(backoff.next_s())
            else:
                backoff.reset()
                await self._until_due()

    async def follow_trust(self) -> None:
        """Watch for a rotation of the cluster CA, until cancelled."""
        while True:
            self._reconnected.clear()
            async for trust in _told(self._servers):
                self._trust = trust
                self._wake.set()
            await wait_at_most(EVERY_S, self._reconnected.wait())  # the next server may be newer

    async def renew(self) -> None:
        """Renew the certificate if it is due, and report the trusted CAs. Raises RostraError."""
        identity = self._identity
        trust = self._trust
        if identity.is_due(self._wall.now()) or not (trust is None or identity.trusts(*trust)):
            self._is_proven = not identity.is_enrolled
            answer = await self._servers.call(NODE_CERTIFICATE, {})
            try:
                pem = str(answer["cert_pem"])
                anchors = str(answer["anchors_pem"])
            except TypeError, KeyError:
                raise BadRequest("the server's response is not a certificate") from None
            trusts_secret = answer.get("trusts_secret") is not False
            await asyncio.to_thread(identity.install_certificate, pem, anchors, trust_enrolment=trusts_secret)
            log.info("renewed the certificate from the cluster CA", renew_at=show_time(identity.renew_at))
        if not self._is_proven and self._prove is not None:
            await self._prove()
            self._is_proven = True
        await self._servers.call(NODE_REPORT_ANCHORS, {"anchors": identity.anchor_hashes, "issuer": identity.issuer})

    async def _fall_back(self) -> None:
        """If the certificate has expired and no server is connected, go back to authenticating with the shared secret.

        This can happen after the clock has jumped. Without a secret, report a certificate that has lapsed.
        """
        if self._identity.is_enrolled and self._wall.now() >= self._identity.renew_at and not self._servers.connected:
            try:
                await asyncio.to_thread(self._identity.reload)
            except RostraError as e:
                self._limited.warn("this node has no valid certificate", reason=e.message)
            if has_lapsed(expires_at := self._identity.expires_at):
                problem, remedy = describe_lapse(self._identity.node_name, expires_at, is_server=False)
                conditions.report(PART, problem, remedy, is_critical=True)

    async def _until_due(self) -> None:
        """Wait until the certificate must be renewed, the trusted CAs must be reported again, or `kick` is called."""
        await self._wait(EVERY_S, self._identity.renew_at or math.inf, self._identity.valid_from)

    async def _wait(self, seconds: float, until: float = math.inf, begin: float = -math.inf) -> None:
        await wait_at_most(seconds, self._wall.until(until, self._wake, begin=begin))
        self._wake.clear()


async def _told(servers: Servers) -> AsyncIterator[TrustRow]:
    """Yield the CAs that nodes must trust, now and after each change. Stop if the server does not support the query."""
    try:
        async for delta in servers.watch(Trust()):
            for _, row in delta.rows:
                if (trust := read_row(TrustRow, row)).ca_pem:  # empty during bootstrap
                    yield trust
    except RostraError as e:
        log.debug("cannot watch the cluster CA", reason=e.message)


async def follow_server_trust(identity: NodeIdentity, servers: Servers) -> None:
    """On a server, reload the certificates as soon as the server process has installed a rotated cluster CA."""
    while True:
        async for trust in _told(servers):
            until = time.monotonic() + RELOAD_EVERY_S
            while not identity.trusts(*trust) and time.monotonic() < until:
                await asyncio.sleep(RELOAD_AGAIN_S)
                with contextlib.suppress(RostraError, OSError):  # `follow_server_certificate` says so
                    await asyncio.to_thread(identity.reload)
        await asyncio.sleep(EVERY_S)


async def follow_server_certificate(identity: NodeIdentity, wall: WallClock) -> None:
    """On a server, reload the node certificate that the server process renews in the same directory."""
    limited = _log.RateLimited(log, 600.0)
    never = asyncio.Event()
    while True:
        if identity.is_due(wall.now()):  # none yet, or the server process is about to renew it
            await asyncio.sleep(1.0)
        await wait_at_most(RELOAD_EVERY_S, wall.until(identity.renew_at, never, begin=identity.valid_from))
        try:
            await asyncio.to_thread(identity.reload)
        except (RostraError, OSError) as e:
            limited.warn("cannot reload this node's certificate", reason=str(e))
