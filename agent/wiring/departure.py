"""Tells the servers, before the agent stops, that it leaves, restarts or moves to another address."""

import asyncio
import contextlib
import math
import signal
from collections.abc import Callable

from rostra.agent.checks.check import PASSING
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.offline.state import OfflineState
from rostra.agent.process import restarts
from rostra.agent.registration.anti_entropy import AntiEntropy
from rostra.agent.registration.local import LocalAgent
from rostra.agent.registration.own_node import fail_check
from rostra.agent.wiring.lifetime import Lifetime
from rostra.agent.wiring.own_node import OwnNode
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.observability import log as logging
from rostra.runtime.process import stored_sockets, systemd
from rostra.wire.conventions.lock_timing import RESTART_S, RESTART_UNIT_S
from rostra.wire.errors import RostraError
from rostra.wire.methods.members import MEMBER_LEAVE, MEMBER_RESTART

log = logging.get("agent")


#: Timeout for leaving. A server must first transfer leadership and be removed from the Raft configuration.
LEAVE_S = 20.0
#: Timeout for announcing a restart to the leader, and for renewing the leases of lock holders before it.
ANNOUNCE_S = 2.0
LEASE_CHECK_EVERY_S = 0.05
#: How often failed checks are reported during a slow leave.
REPORT_EVERY_S = 1.0


class Departure:
    """Leaves the cluster, or announces a short absence. A signal may ask for either before the agent has started."""

    def __init__(self, node: OwnNode, lifetime: Lifetime) -> None:
        self._node = node
        self._lifetime = lifetime
        #: Startup sets each of these when it has reached that part.
        self.link: ServerLink
        self.offline: OfflineState | None = None
        self.sync: AntiEntropy | None = None
        #: Returns for how many more seconds lock holders may wait without an error.
        self.holders_may_wait_s: Callable[[], float] = stored_sockets.left_s

    async def leave(self, sync: AntiEntropy) -> None:
        """Leave the cluster and stop the agent. If the servers refuse, raise their error and keep running."""
        await sync.writing.acquire()  # or anti-entropy would register the node again
        try:
            async with Tasks("agent") as tasks:
                tasks.start("report failures", self._keep_reporting_failures(sync.local))
                await self.link.call(MEMBER_LEAVE, {}, timeout_s=LEAVE_S)
        except BaseException:
            sync.writing.release()
            raise
        if self._node.config.leave_drain_s:
            log.info("left the cluster; draining requests", seconds=self._node.config.leave_drain_s)
            await asyncio.sleep(self._node.config.leave_drain_s)
        if self.offline is not None:
            self.offline.discard()
        log.info("left the cluster; exiting")
        self._lifetime.request_stop()

    async def _keep_reporting_failures(self, local: LocalAgent) -> None:
        """Report failed checks while anti-entropy is paused, by requests that cannot register the node again."""
        reported: set[tuple[str, str]] = set()
        while True:
            await asyncio.sleep(REPORT_EVERY_S)
            for check in list(local.checks.values()):
                failure = check.row.id, check.row.status
                if check.row.status != PASSING and failure not in reported and not local.recovery.is_in_doubt(check):
                    with contextlib.suppress(RostraError):
                        await fail_check(self.link, check.row)
                        reported.add(failure)

    def leaves_at(self, signals: set[int]) -> bool:
        """Return whether the node leaves the cluster when these signals stop it."""
        is_asked = (signal.SIGTERM in signals and self._node.config.leave_on_terminate) or (
            signal.SIGINT in signals and not self._node.config.skip_leave_on_interrupt
        )
        return is_asked and not self._node.config.dev and self.sync is not None

    async def leave_at_the_end(self) -> None:
        """Leave the cluster at termination. Log a failure instead of raising it."""
        assert self.sync is not None
        try:
            await self.leave(self.sync)
        except RostraError as e:
            log.warn("stopping without having left the cluster", reason=e.message)

    async def announce_restart(self) -> None:
        """Ask the leader not to declare this node failed while it restarts, and keep its ports open meanwhile."""
        if self.sync is None:
            return
        wait_s = await self._prepare_restart()
        stored_sockets.store(wait_s)
        if wait_s and self.holders_may_wait_s() < math.inf:
            systemd.exit_within(wait_s)  # the unit can close the ports only after this process has exited

    async def announce_move(self) -> None:
        """Ask the leader not to declare this node failed while it restarts with its new address."""
        if self.link.connected:
            await self._prepare_restart()

    async def _prepare_restart(self) -> float:
        """Announce the restart. Return for how long clients may wait for the next agent, and note that for it."""
        until, _ = await asyncio.gather(self._permitted_until(), self._announce())
        wait_s = max(0.0, until - asyncio.get_running_loop().time())
        restarts.note_deadline(self._node.config, wait_s)
        return wait_s

    async def _announce(self) -> None:
        try:
            await self.link.call(MEMBER_RESTART, {}, timeout_s=ANNOUNCE_S)
        except RostraError as e:
            log.warn(
                "cannot announce this restart to the servers: the node fails if the restart is slow", reason=e.message
            )

    async def _permitted_until(self) -> float:
        """Return the time until which clients may wait for the next agent. It has passed if a lease is too old.

        If no agent starts, only the unit closes the ports. So the leases must allow for the unit's whole time limit.
        """
        now = asyncio.get_running_loop().time
        began = now()
        while now() + self.holders_may_wait_s() < began + RESTART_UNIT_S:
            if now() >= began + ANNOUNCE_S:
                return began
            await asyncio.sleep(LEASE_CHECK_EVERY_S)
        return began + RESTART_S
