"""Decide which open connections `CloseStaleConnections` closes.

An instance is *stale* for a resolver node if it has failed, is outside the subset, or belongs to a failover target
that is no longer needed. Only a catalog row makes it so: a deregistered instance is left to its own sidecar's drain.
"""

from collections.abc import Iterable
from dataclasses import replace
from enum import Enum, auto

from msgspec import Struct

from rostra.agent.cluster.interface import Row
from rostra.agent.proxies.snapshots.subsets import Subset, address_of
from rostra.agent.proxies.snapshots.watch_set import WatchSet
from rostra.agent.proxies.xds.traffic import Switchover
from rostra.connect_proxy.snapshot import Endpoint
from rostra.server.state.discovery.catalog import SERF_HEALTH
from rostra.server.state.engine.protocols import Query


class Standing(Enum):
    SERVING = auto()
    #: It has a warning, which is no reason to close a connection.
    LAST_RESORT = auto()
    #: Only its node has failed. Its agent may be restarting, so it is stale only if its target has a replacement.
    SILENT = auto()
    STALE = auto()


class StandingIn(Struct, frozen=True):
    """A callable that converts an instance's row to its address and its standing in a subset."""

    subset: Subset

    def __call__(self, row: Row) -> tuple[Endpoint, Standing] | None:
        address = address_of(row)
        return (address, self._standing(row)) if address else None

    def _standing(self, row: Row) -> Standing:
        if not self.subset.selects(row):
            return Standing.STALE
        if self.subset.endpoint(row):
            return Standing.SERVING
        lenient = replace(self.subset, rule=self.subset.rule.lenient)
        if lenient.endpoint(row):
            return Standing.LAST_RESORT
        return Standing.SILENT if replace(lenient, ignored_checks=(SERF_HEALTH,)).endpoint(row) else Standing.STALE


def switchover_of(targets: Iterable[tuple[str, Iterable[tuple[Endpoint, Standing]]]]) -> Switchover:
    """Sort the instances of failover targets, which are given in order and each with its site.

    Each site is considered alone, because their order changes with round-trip times and outages of their servers.
    """
    kept = set[Endpoint]()
    listed = set[Endpoint]()
    served_sites = set[str]()
    for site, given in targets:
        instances = list(given)
        listed.update(address for address, _ in instances)
        if site in served_sites:
            continue
        stale = {Standing.STALE}
        if any(standing is Standing.SERVING for _, standing in instances):
            served_sites.add(site)
            stale.add(Standing.SILENT)
        kept.update(address for address, standing in instances if standing not in stale)
    return Switchover(frozenset(kept), frozenset(listed - kept))


def watch_switchover(watched: WatchSet, targets: Iterable[tuple[str, Query[object], Subset]]) -> Switchover:
    """Return `switchover_of` for the results of these queries. Call this within `watched.gather`."""
    found = switchover_of((site, watched.each(query, StandingIn(subset))) for site, query, subset in targets)
    return Switchover() if watched.is_restored else found
