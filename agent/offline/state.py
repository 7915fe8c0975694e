"""Puts the parts of `offline_start` together, notices outages, and reports how long the host can go on."""

import asyncio
import math
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from rostra.acl.authorizer import EVERYTHING, Authorizer
from rostra.agent.cluster.caching.live import WatchedRows
from rostra.agent.cluster.contact import PROBE_S, Contact, Phase
from rostra.agent.offline.api_reads import StoredReads
from rostra.agent.offline.api_watches import ApiWatches
from rostra.agent.offline.dns_watches import DnsWatches
from rostra.agent.offline.leaves import LEAF_KIND, UNUSED_KEPT_S, StoredLeaves
from rostra.agent.offline.outage import RETURN_REMEDY, AgeLimit, Outage
from rostra.agent.offline.own_services import OwnServices
from rostra.agent.offline.record import RecordKey
from rostra.agent.offline.state_file import DISK_REMEDY, Owner, StampSlot, StateFile
from rostra.agent.offline.tokens import TOKEN_KIND, StoredTokens
from rostra.agent.offline.watch import LINGER_S, PROBLEM_S, StoredWatch, StoredWatches, key_of
from rostra.agent.proxies.snapshots.proxy_configs import ProxyConfigs
from rostra.agent.proxies.snapshots.revocation import TokenProblem
from rostra.agent.registration.anti_entropy import AntiEntropy
from rostra.agent.settings.table import Config
from rostra.runtime.clocks.ticks import next_tick, until_tick_s
from rostra.runtime.concurrency.tasks import Tasks, wait_at_most
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as logging
from rostra.runtime.observability.metrics import Metrics
from rostra.server.state.discovery.catalog import BARE_SERVICE_NAMES, Nodes, ServiceNames
from rostra.server.state.discovery.health import InstanceQuery
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import NodeRow
from rostra.server.state.federation.imported import ImportedInstances
from rostra.server.state.membership.cluster import Members
from rostra.server.state.mesh.gateway import GatewayInstances
from rostra.wire.errors import RostraError
from rostra.wire.reasons import Reason

log = logging.get("agent.offline")

#: In the order of their stamps.
FILE_NAMES = ("dns", "permissions", "endpoints", "catalog", "keys")
#: The interval of polls while there is work or no leader, and otherwise.
POLL_S = 0.2
IDLE_POLL_S = 1.0
MAINTAIN_S = 2.0
#: How often unchanged files are written, so that a restarted agent knows their age.
REWRITE_S = 600.0
#: The time limit of the last write when the agent stops.
STOP_S = 0.4
#: The queries that only say where services are. Every other query, including a future one, holds permissions.
ENDPOINT_QUERIES = (InstanceQuery, GatewayInstances, ImportedInstances, ServiceNames, Nodes, Members)


class Endurance(NamedTuple):
    """The time for which a part of the host can go on without servers, and what ends first."""

    remaining_s: float
    limit: str


class OfflineState:
    """The stored state of one agent. `dns` and `mesh` are None if they are disabled.

    The constructor reads the files, and makes `proxies` use the stored state. Call `start` before the agent connects.
    """

    def __init__(
        self, config: Config, contact: Contact, owner: Callable[[], Owner], sync: AntiEntropy, proxies: ProxyConfigs
    ) -> None:
        self.outage = Outage()
        #: Set and replaced whenever an outage begins or ends, or a stored answer may have changed.
        self.changed = asyncio.Event()
        #: Returns the last known addresses of the servers.
        self.peers: Callable[[], list[str]] = list
        self._contact = contact
        self._owner = owner
        self._sync = sync
        self._proxies = proxies
        self._tasks = Tasks("agent.offline")
        self._unread: list[StateFile] = []
        self._files = [self._open(Path(config.data_dir), name) for name in FILE_NAMES]
        dns_file, permissions, endpoints, catalog, keys = self._files
        limit = AgeLimit(config.offline_max_age_s)
        dns_limit = min(limit, AgeLimit(config.dns_max_stale_s or math.inf, "dns_config.max_stale"))
        token_watches = proxies.leaves.watches
        self.tokens = StoredTokens(permissions, token_watches, self.outage, limit, has_acls=config.acl_enabled)
        self.is_enabled = any(
            (config.offline_dns, config.offline_mesh, config.offline_http, config.offline_key_prefixes)
        )
        self._own = OwnServices(sync.local)
        self._api = ApiWatches(
            "offline reads",
            sync.results,
            self.outage,
            limit,
            self.tokens,
            self._tasks,
            catalog=catalog,
            keys=keys,
            prefixes=config.offline_key_prefixes,
            answers_default_reads=config.offline_http,
        )
        self.reads = StoredReads(self._api, self._own, (dns_file, endpoints))
        self._tokens_version = -1
        self.dns: DnsWatches | None = None
        self.mesh: MeshWatches | None = None
        self._leaves = StoredLeaves(permissions, self.tokens, self.outage, limit)
        if self.is_enabled:
            token_watches.store = self.tokens
        if config.offline_dns and config.dns_allow_stale:
            self.dns = DnsWatches(
                "offline DNS",
                sync.results,
                self.outage,
                dns_limit,
                self.tokens,
                self._tasks,
                file=dns_file,
                own=self._own,
                token=lambda: sync.tokens.dns,
                kept_s=limit.seconds,
                instances=self.reads.instances,
            )
        if config.offline_mesh:
            self.mesh = MeshWatches(
                "offline mesh", sync.results, self.outage, limit, self.tokens, self._tasks, permissions, endpoints
            )
            proxies.results = self.mesh
            proxies.leaves.store = self._leaves
        self._rewrite_s = min(REWRITE_S, dns_limit.seconds / 10)
        self._maintain_at = 0.0  # monotonic
        self._written_owner = owner()
        self.is_discarded = False
        self._has_local_change = False
        self._has_work = asyncio.Event()
        contact.on_loss = self._has_work.set
        self.reads.on_first_note = self._has_work.set
        self.tokens.on_new_version = self._has_work.set

    def _open(self, data_dir: Path, name: str) -> StateFile:
        slot = StampSlot(data_dir / "agent.lock", FILE_NAMES.index(name))
        file = StateFile(data_dir / "offline" / name, slot, self._owner, self._tasks)
        try:
            file.load()
        except OSError as error:
            self._unread.append(file)
            problem = f"cannot use {file.path}: {error.strerror}"
            conditions.report("offline state", problem, DISK_REMEDY, for_s=conditions.EVENT_S)
        return file

    async def start(self) -> None:
        """Remove the records of disabled parts, which would become outdated, and start the background tasks."""
        for file in self._unread:
            await file.invalidate_unread()
        users = self.dns, self.mesh, self.mesh, self.is_enabled, self.is_enabled
        for file, user in zip(self._files, users, strict=True):
            self._tasks.supervise(f"write {file.path.name}", file.run)
            for key in list(file.records):
                if not (self.is_enabled if key.kind == TOKEN_KIND else user):
                    file.remove(key)
            await file.commit()
        if self.is_enabled:
            self._tasks.supervise("store presented tokens", lambda: self.tokens.admit_presented(self._api.report_limit))

    async def stop(self) -> None:
        """Write the latest state. Later restrictive changes are still committed, until `close`."""
        if self._contact.phase is Phase.CURRENT and not self.is_discarded:
            self.reads.take_notes()
            self.reads.store_served()
            self._maintain()
        await wait_at_most(STOP_S, asyncio.gather(*(file.write_now().wait() for file in self._files)))

    async def close(self) -> None:
        await self._tasks.stop(0.1)

    @property
    def highest_index(self) -> int:
        """The highest index of this datacenter in the stored state."""
        return max((one.index for file in self._files for key, one in file.records.items() if not key.site), default=0)

    def restored_index(self, query: Query[object], token: str) -> int:
        """Return the index of the stored result that is in use, or 0. The watch resumes there, as after a reconnect."""
        key = key_of(query, token)
        parts = filter(None, (self.dns, self.mesh))
        return max((part.watches[key].restored_index for part in parts if key in part.watches), default=0)

    def use_acls(self, has_acls: bool) -> None:
        """Follow the cluster's access policy. Stored reads are filtered by their reader's permissions when served."""
        if has_acls != self.tokens.has_acls:
            self.tokens.use_acls(has_acls)
            self._maintain_at = 0.0

    def refused(self, reason: Reason) -> None:
        """React to the servers' refusal of this node."""
        if reason is Reason.REVOKED_KEY:
            self.discard()

    def discard(self) -> None:
        """Remove all records, because this node no longer belongs to the cluster."""
        self.is_discarded = True
        for file in self._files:
            if file.records:
                for key in list(file.records):
                    file.remove(key)
                self._tasks.start("discard the offline state", file.commit())

    # -- outages --------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Follow the contact with the servers until cancelled. Start this once the local services are loaded."""
        if self.is_enabled:
            self.tokens.set_registered(self._registered_tokens())
        unfollow = self._sync.local.on_change(self._local_changed)
        try:
            while True:
                self._has_work.clear()
                self.poll()
                if not self._is_idle() or await wait_at_most(until_tick_s(IDLE_POLL_S), self._has_work.wait()):
                    await next_tick(POLL_S)
        finally:
            unfollow()

    def _is_idle(self) -> bool:
        """Return whether only an event, or the periodic maintenance, can give `poll` something to do."""
        is_recovering = self.outage.has_unsynced_changes or self._own.is_active
        return self.outage.phase is Phase.CURRENT and not is_recovering and not self._api.has_pending

    def _local_changed(self) -> None:
        self._has_local_change = True
        self._has_work.set()
        if self.mesh and self._sync.local.last_change.proxies:
            self._maintain_at = 0.0  # store the permissions of a new proxy's token

    @property
    def has_usable_server(self) -> bool:
        """True if the agent is connected to a server that can answer `?stale` reads."""
        return self._sync.servers.connected and not self._sync.servers.lag.is_behind

    async def finds_leader(self) -> bool:
        """Ask the connected server whether it has a leader. `outage` learns of one only with the next ping."""
        if self._sync.servers.connected:
            with suppress(RostraError, TimeoutError):
                async with asyncio.timeout(PROBE_S):
                    return (await self._sync.servers.barrier("stale")).known_leader
        return False

    def poll(self) -> None:
        self.reads.take_notes()
        previous = self.outage.phase
        phase = self._follow_phase()
        is_current = phase is Phase.CURRENT
        if phase != previous:
            self._phase_changed(previous)
        is_due = phase != previous or time.monotonic() >= self._maintain_at
        if is_due:
            self._maintain_at = time.monotonic() + MAINTAIN_S - POLL_S / 2  # a late poll must not skip a tick
        if is_due and is_current:
            self._maintain()
        if is_due and max(phase, previous) >= Phase.CUT_OFF:
            self._refresh_mesh()
        if self.is_enabled and is_current:
            self._open_api_watches()
        if is_due or self._has_local_change:
            self._refresh_own()
            if max(phase, previous) >= Phase.OUTAGE:
                self.reads.refresh()
                self.changed.set()
                self.changed = asyncio.Event()
        self._has_local_change = False

    def _follow_phase(self) -> Phase:
        outage = self.outage
        is_member = self._contact.has_reached_leader or any(file.records for file in self._files)
        phase = self._contact.phase
        outage.phase = phase if self.is_enabled and is_member else min(phase, Phase.CUT_OFF)
        if outage.phase >= Phase.OUTAGE:
            outage.has_unsynced_changes = True
        elif outage.has_unsynced_changes and outage.phase < Phase.CUT_OFF:
            outage.has_unsynced_changes = not self._sync.is_settled
        return outage.phase

    def _phase_changed(self, previous: Phase) -> None:
        phase = self.outage.phase
        if previous is Phase.CURRENT:
            if not self.is_discarded:
                self.reads.store_served()
            for file in self._files:
                file.write_now()
        if previous < Phase.CUT_OFF <= phase and any(file.records for file in self._files):
            log.info("no server with a leader responds; using the last known state")

    def _open_api_watches(self) -> None:
        if self._tokens_version != self.tokens.version:
            self._tokens_version = self.tokens.version
            self._api.set_readers(self.tokens.readers())
        self._api.open_some()

    def _maintain(self) -> None:
        if self.is_enabled:
            self.tokens.set_registered(self._registered_tokens())
            self.tokens.maintain()
            self._api.set_own(self._own.queries())
            self._open_api_watches()
            self._api.maintain()
            self.reads.maintain()
        if self.dns:
            self.dns.maintain()
        if self.mesh:
            self.mesh.maintain()
            self._leaves.maintain(self._proxies.leaves)
        owner = self._owner()
        for file in self._files:
            file.write_within(self._rewrite_s if owner == self._written_owner else 0.0)
        self._written_owner = owner

    def _registered_tokens(self) -> Iterator[str]:
        local = self._sync.local
        yield self._sync.tokens.dns
        yield self._sync.tokens.agent  # `rostra doctor` presents it
        yield self._sync.tokens.default
        yield ""
        proxies_first = sorted(local.services.values(), key=lambda service: not service.row.kind)
        yield from map(self._proxies.token_of, proxies_first)
        yield from (check.token for check in local.checks.values() if check.token)

    def _refresh_own(self) -> None:
        """Answer from this host's own checks from the start of an outage until the catalog has them again."""
        dns = self.dns
        if not self.is_enabled or not (self.outage.phase >= Phase.CUT_OFF or self._own.is_active):
            return
        if self.outage.phase is Phase.CURRENT and self._sync.is_settled:
            self._own.clear()
        else:
            about = self._sync.identity
            node = NodeRow(
                about.name, about.id, about.address, about.datacenter, dict(about.tagged_addresses), dict(about.meta)
            )
            self._own.update(node, self._dns_permissions(dns) if dns else None)
        if dns:
            dns.refresh()

    def _dns_permissions(self, dns: DnsWatches) -> Authorizer | None:
        if self.tokens.has_acls:
            state = self.tokens.recall(dns.token())
            return state.can if state else None
        return EVERYTHING

    def _refresh_mesh(self) -> None:
        """Close the proxies that run from stored permissions when those become too old."""
        mesh = self.mesh
        if mesh is None:
            return
        problem = None
        confirmed_at = mesh.confirmed_at
        if (
            confirmed_at
            and not self._contact.has_reached_leader
            and self._left(mesh.limit, confirmed_at).remaining_s <= 0
        ):
            problem = TokenProblem(mesh.limit.explain(confirmed_at), "bring the servers back")
            conditions.report(mesh.part, problem.reason, RETURN_REMEDY, is_critical=True, for_s=PROBLEM_S)
        self._proxies.revocations.close_all(problem)
        mesh.refresh()
        self._proxies.leaves.restore_missing()

    # -- reports --------------------------------------------------------------------------------------------------

    def measure(self, metrics: Metrics) -> None:
        def seconds(endurance: Endurance | None) -> float | None:
            return endurance.remaining_s if endurance else None

        metrics.gauge("offline.active", lambda: int(self.outage.phase >= Phase.CUT_OFF))
        metrics.gauge("offline.remaining_seconds", lambda: seconds(self.dns_endurance()), {"part": "dns"})
        metrics.gauge("offline.remaining_seconds", lambda: seconds(self.mesh_endurance()), {"part": "mesh"})

    def dns_endurance(self) -> Endurance | None:
        """Return how long a restarted agent could answer DNS queries, or None if it stores nothing for DNS."""
        dns = self.dns
        if dns is None or (key := key_of(BARE_SERVICE_NAMES, dns.token())) not in dns.watches:
            return None
        record = dns.file.records.get(key)
        if self.tokens.is_refused(dns.token()) or (record and record.error):
            return Endurance(0.0, "the DNS token, which was deleted or has expired")
        return self._left(dns.limit, record.confirmed_at if record and dns.file.is_writable else None)

    def mesh_endurance(self) -> Endurance | None:
        """Return how long all proxies of this host can go on, or None if it has none."""
        found = [
            Endurance(max(0.0, end_s - self.outage.now()), f"the leaf certificate of {service}")
            for service, end_s in self._proxies.leaves.ends_of_proxies()
        ]
        mesh = self.mesh
        if mesh and any(watch.held for watch in mesh.watches.values()):
            is_writable = mesh.permissions.is_writable and mesh.endpoints.is_writable
            found.append(self._left(mesh.limit, mesh.confirmed_at if is_writable else None))
        return min(found, default=None)

    def _left(self, limit: AgeLimit, confirmed_at: float | None) -> Endurance:
        if confirmed_at is None:
            return Endurance(0.0, "no usable state is stored")
        return Endurance(max(0.0, limit.seconds - abs(self.outage.now() - confirmed_at)), limit.setting)


@dataclass(eq=False, repr=False)
class MeshWatches(StoredWatches):
    """The stored watches from which the snapshots of all proxies and gateways are built."""

    permissions: StateFile
    endpoints: StateFile

    def __post_init__(self) -> None:
        self._unwatched = set(_query_keys(self.permissions))
        self.permissions.are_new_records_urgent = True
        self.endpoints.are_new_records_urgent = True

    def live(self, query: Query[Any], *, token: str = "") -> WatchedRows[Any]:
        key = key_of(query, token)
        watch = self.watches.get(key)
        if watch is None:
            self._unwatched.discard(key)
            holds_permissions = not isinstance(query, ENDPOINT_QUERIES)
            file = self.permissions if holds_permissions else self.endpoints
            watch = StoredWatch(self, key, self.results, query, token, file, holds_permissions=holds_permissions)
            self.watches[key] = watch
        watch.touch()
        return watch

    def may_restore(self, token: str) -> bool:
        return not self.tokens.has_acls or self.tokens.recall(token) is not None

    def report_missing(self, key: RecordKey) -> None:
        problem = (
            f"a proxy waits for a result that was never stored ({key.kind}), because it is new or has just changed"
        )
        conditions.report(self.part, problem, "Bring the servers back.", for_s=PROBLEM_S)

    def permissions_changed(self) -> None:
        """Remove the permissions that no watch keeps current: the same deny may be missing from them."""
        while self._unwatched:
            self.permissions.remove(self._unwatched.pop())

    @property
    def confirmed_at(self) -> float | None:
        """When the stored permissions were last known to be current; None if there are none."""
        records = self.permissions.records
        return max((records[key].confirmed_at for key in _query_keys(self.permissions)), default=None)

    def maintain(self) -> None:
        """Update the records' times, and remove what no proxy uses. Call this only with a leader."""
        for watch in list(self.watches.values()):
            watch.update_times()
            if watch.idle_s > (0.0 if watch.refusal else LINGER_S):
                watch.close()
                self._unwatched.add(watch.key)
        for file in (self.permissions, self.endpoints):
            for key in _query_keys(file):
                if key not in self.watches and self.outage.age_s(file.records[key]) > UNUSED_KEPT_S:
                    self._unwatched.discard(key)
                    file.remove(key)


def _query_keys(file: StateFile) -> list[RecordKey]:
    return [key for key in file.records if key.kind not in (TOKEN_KIND, LEAF_KIND)]
