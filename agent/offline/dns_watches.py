"""The stored watches from which DNS answers are built.

The watch of a name stays open for `offline_start.max_age` after its last use, also across restarts, so that its record
is current when an outage begins. Watches of other datacenters end as usual, and leave their last result.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.caching.live import WatchedRows, Watches
from rostra.agent.cluster.contact import Phase
from rostra.agent.cluster.sites.datacenters import Datacenters, Site
from rostra.agent.offline.own_services import OwnServices
from rostra.agent.offline.record import Record, RecordKey
from rostra.agent.offline.state_file import StateFile
from rostra.agent.offline.watch import LINGER_S, Result, StoredWatch, StoredWatches, key_of
from rostra.server.state.discovery.catalog import Nodes, ServiceAddresses, ServiceNames
from rostra.server.state.discovery.coordinate import Coordinates
from rostra.server.state.discovery.health import ConnectInstances, ServiceInstances
from rostra.server.state.discovery.prepared_query import QueriesToRun
from rostra.server.state.engine.protocols import Query
from rostra.server.state.federation.peer_catalog import PeerInstances, PeerServiceNames
from rostra.server.state.mesh.config_entry import ConfigEntries
from rostra.server.state.mesh.gateway import GatewayInstances
from rostra.wire.transport.frames import unpack

#: Beyond this many records, the least recently used ones that are not in use are removed.
RECORDS_MAX = 2048
#: Watches opened by one call of `maintain`, so that restarted agents do not rush the servers.
REOPENED_MAX = 200
#: The queries whose unused watch stays open. Lists of all nodes or addresses would cost the servers too much.
_KEPT_OPEN: dict[str, Callable[..., Query[Any]]] = {
    ServiceInstances.kind: ServiceInstances,
    ConnectInstances.kind: ConnectInstances,
    GatewayInstances.kind: GatewayInstances,
    PeerInstances.kind: PeerInstances,
    PeerServiceNames.kind: PeerServiceNames,
    QueriesToRun.kind: QueriesToRun,
    ConfigEntries.kind: ConfigEntries,
}
#: All queries that are run with the DNS token.
_WITH_TOKEN: dict[str, Callable[..., Query[Any]]] = {
    **_KEPT_OPEN,
    ServiceNames.kind: ServiceNames,
    Nodes.kind: Nodes,
    ServiceAddresses.kind: ServiceAddresses,
    Coordinates.kind: Coordinates,
}


@dataclass(eq=False, repr=False)
class DnsWatches(StoredWatches):
    """`token()` returns the agent's DNS token. A name is forgotten `kept_s` seconds after its last use."""

    file: StateFile
    own: OwnServices
    token: Callable[[], str]
    kept_s: float
    #: Returns the instances that are stored for the HTTP API, which include those of this host's own services.
    instances: Callable[[Query[Any], str], Record | None]
    datacenters: Datacenters = field(default_factory=Datacenters)

    def live(self, query: Query[Any], *, token: str = "") -> WatchedRows[Any]:
        return self.use(self.results, query, token, "")

    def of_site(self, site: Site) -> Watches:
        return _SiteWatches(self, site)

    def has_record(self, query: Query[Any]) -> bool:
        return key_of(query, "") in self.file.records

    def is_own(self, service: str) -> bool:
        return self.own.has(service)

    def use(self, results: Results, query: Query[Any], token: str, site: str) -> StoredWatch:
        key = key_of(query, token, site)
        if key in self.watches and self.watches[key].source.is_closed:  # its datacenter was unlinked
            self.watches[key].close()
        watch = self.watches.get(key)
        if watch is None:
            watch = self.watches[key] = StoredWatch(self, key, results, query, token, self.file)
        watch.touch()
        watch.is_idle &= self.outage.phase >= Phase.CUT_OFF
        return watch

    def may_restore(self, token: str) -> bool:
        return not self.tokens.is_refused(token)

    def amend(self, watch: StoredWatch, result: Result) -> Result:
        if not self.own.is_active or watch.key.site or watch.source.refusal:
            return result
        known = result.rows
        record = self.instances(watch.query, watch.token) if known is None else None
        if record is not None and self.outage.age_s(record) <= self.limit.seconds:
            known = record.rows
        rows = self.own.laid_over(watch.query, known)
        if rows is result.rows:
            return result
        return Result(rows, None if result.rows is None else result.error)

    def maintain(self) -> None:
        """Update the records' times, forget unused names, and watch the others. Call this only with a leader."""
        for watch in list(self.watches.values()):
            watch.update_times()
            watch.is_idle = watch.idle_s > self.results.idle_s
            linger_s = math.inf if _stays_open(watch.key) else LINGER_S
            if watch.idle_s > (0.0 if watch.refusal or watch.token != self.token() else linger_s):
                watch.close()
        self._forget_unused()
        self._reopen()

    def _forget_unused(self) -> None:
        records = self.file.records
        used_since = self.outage.now() - self.kept_s
        for key in sorted(records, key=lambda key: records[key].used_at):
            if len(records) <= RECORDS_MAX and records[key].used_at >= used_since and key not in self.file.left_out:
                continue
            if watch := self.watches.get(key):
                if watch.held:
                    continue
                watch.close()
            self.file.remove(key)

    def _reopen(self) -> None:
        """Watch the stored names that have no watch, after a restart or a change of the DNS token."""
        token = self.token()
        records = self.file.records
        room = REOPENED_MAX
        for stored_key in [key for key in records if key not in self.watches and key.kind in _WITH_TOKEN]:
            query = _WITH_TOKEN[stored_key.kind](**unpack(stored_key.arguments))
            key = key_of(query, token, stored_key.site)
            if key == stored_key and not _stays_open(key):
                continue
            if key != stored_key and key in records:
                if key not in self.watches or self.watches[key].is_idle:
                    records[key].used_at = records[stored_key].used_at
                self.file.remove(stored_key)
            elif room and key not in self.watches and not (key in records and records[key].error):
                site = self.datacenters.known_site(key.site.partition(" ")[0])
                if key.site == (_label(site) if site else ""):
                    room -= 1
                    self.use(site.results if site else self.results, query, token, key.site).set_idle()


def _label(site: Site) -> str:
    return f"{site.name} {site.cluster_id}"


def _stays_open(key: RecordKey) -> bool:
    return not key.site and key.kind in _KEPT_OPEN


class _SiteWatches(NamedTuple):
    watches: DnsWatches
    site: Site

    def live(self, query: Query[Any], *, token: str = "") -> WatchedRows[Any]:
        return self.watches.use(self.site.results, query, token, _label(self.site))
