"""Plans the answers for names of other datacenters and of all datacenters, and the failover of prepared queries.

This module decides which datacenters to watch and to wait for. `datacenters.py` selects the records.
"""

from collections.abc import Sequence
from typing import cast

from rostra.dns.answer import (
    AnswerPlan,
    DnsConfig,
    plan_node,
    plan_nothing,
    plan_query,
    plan_service,
)
from rostra.dns.datacenters import SILENT, UNREACHABLE, Patience, SiteInstances, aged, plan_all
from rostra.dns.message import (
    NOERROR,
    NXDOMAIN,
    SERVFAIL,
    Subnet,
)
from rostra.dns.name import ALL, Kind, Lookup
from rostra.dns.source import (
    LiveRows,
    NodesView,
    PreparedQuery,
    QueriesView,
    Source,
)
from rostra.dns.watches import NAMES, NODES, QUERIES, Planned, Wait, Watched, Watches, WatchKey


def plan_no_query(queries: LiveRows, lookup: Lookup, soa: bytes) -> AnswerPlan:
    has_below = cast(QueriesView, queries).has_below(lookup.name)
    return plan_nothing(NOERROR if has_below else NXDOMAIN, soa)


class DatacenterPlanner:
    """Plans the answers that need the data of other datacenters, and watches that data."""

    def __init__(self, config: DnsConfig, source: Source, watches: Watches) -> None:
        #: If set to a dict, it receives the datacenters that answers beyond the local one are built from, by name.
        self.consulted: dict[str, SiteInstances] | None = None
        #: The watch of the list of datacenters, on which these answers depend.
        self.links: Watched | None = None
        self._watches = watches
        self.follow(config, source)

    def follow(self, config: DnsConfig, source: Source) -> None:
        """Use this configuration and source from now on. Call `close` before the source changes."""
        self._config = config
        self._own_datacenter = config.datacenter.lower()
        self._source = source

    def close(self) -> None:
        if self.links is not None:
            self.links.remove()
        self.links = None

    def plan_elsewhere(self, lookup: Lookup, qtype: int, soa: bytes, client: Subnet | None) -> Planned | Wait | int:
        """Select the records for a name of another datacenter, or of all datacenters."""
        links = self._watch_datacenters()
        if isinstance(links, Wait):
            return links
        kind = lookup.kind
        config = self._config
        datacenters = self._source.datacenters
        source = self._source if lookup.datacenter == ALL else datacenters.source(lookup.datacenter)
        if source is None or kind is Kind.VIRTUAL:  # a virtual IP is of use only in its own datacenter's mesh
            return Planned(plan_nothing(NXDOMAIN, soa))
        if kind is Kind.EMPTY:
            return Planned(plan_nothing(NOERROR, soa))
        if lookup.datacenter == ALL:
            return self._plan_all(lookup, qtype, soa, links)
        key = (kind, "" if kind in (NODES, QUERIES) else lookup.name, source)
        watched = self._watch_or_names(key)
        view = watched.view
        problem = source.refusal or datacenters.problem(lookup.datacenter)
        if not view.is_ready:
            self._consult(SiteInstances(lookup.datacenter, problem=problem or SILENT, is_missing=True))
            # Even without a link, this site's servers may have the last known data.
            return (_wait_briefly(watched) or SERVFAIL) if problem else Wait(view)
        if view.age_s > config.stale_s_max:
            self._consult(SiteInstances(lookup.datacenter, problem=problem or UNREACHABLE, is_missing=True))
            return SERVFAIL
        instances = () if kind in (NODES, QUERIES) else self._watches.instances(key, self._watches.by_key.get(key))
        self._consult(SiteInstances(lookup.datacenter, instances, view.age_s, problem or UNREACHABLE))
        if kind is Kind.QUERY:
            query = cast(QueriesView, view).find(lookup.name, client)
            if query is not None:
                return self.plan_failover(lookup, query, qtype, soa, watched)
            plan = plan_no_query(view, lookup, soa)
        elif kind is Kind.NODE:
            nodes = cast(NodesView, view)
            node = nodes.get(lookup.name)
            plan = plan_node(node, qtype, config, soa, has_below=node is None and nodes.has_below(lookup.name))
        else:
            plan = plan_service(lookup, qtype, instances, config, soa)
        return _depending(aged(plan, view.age_s), [links, watched])

    def plan_failover(
        self, lookup: Lookup, query: PreparedQuery, qtype: int, soa: bytes, queries: Watched
    ) -> Planned | Wait | int:
        """Run a prepared query in its own datacenter and then in those of its failover, until one has instances.

        Last known instances are used only if no reachable datacenter has any.
        """
        links = self._watch_datacenters()
        if isinstance(links, Wait):
            return links
        names = self._source.datacenters.names()
        others = [name for name in names if name.lower() != lookup.datacenter]
        kind = Kind.CONNECT if query.is_connect else Kind.SERVICE
        used = [links, queries]
        last_resort: AnswerPlan | int = plan_nothing(NXDOMAIN, soa)
        failover = query.failover(others)
        if not failover and lookup.datacenter == self._own_datacenter:
            return _depending(last_resort, ())
        has_last_known = False
        for name in (lookup.datacenter, *failover):
            site = self._in_site(name, kind, query.service, used)
            if isinstance(site, Wait):
                return site
            plan = plan_query(query, lookup.zone, qtype, site.instances, self._config, soa)
            if site.is_current and plan.rcode != NXDOMAIN:
                return _depending(aged(plan, queries.view.age_s), used)
            if not site.is_current and not has_last_known:
                has_last_known = plan.rcode != NXDOMAIN
                last_resort = aged(plan, site.age_s) if has_last_known else SERVFAIL
        return _depending(last_resort, used)

    def _plan_all(self, lookup: Lookup, qtype: int, soa: bytes, links: Watched) -> Planned | Wait | int:
        used = [links]
        # Start every watch before waiting for any, so that the datacenters are asked at the same time.
        found = [self._in_site(name, lookup.kind, lookup.name, used) for name in self._source.datacenters.names()]
        sites = [site for site in found if isinstance(site, SiteInstances)]
        if len(sites) < len(found):
            return next(site for site in found if isinstance(site, Wait))
        return _depending(plan_all(lookup, qtype, sites, self._config, soa), used)

    def _in_site(self, datacenter: str, kind: Kind, service: str, used: list[Watched]) -> SiteInstances | Wait:
        """Return what is known about a service in one of several datacenters, and add the watch of it to `used`."""
        datacenters = self._source.datacenters
        source = datacenters.source(datacenter)
        if source is None:
            return SiteInstances(datacenter, problem="it is not linked", is_missing=True)
        key = (kind, service, source)
        watched = self._watch_or_names(key)
        used.append(watched)
        view = watched.view
        problem = source.refusal or datacenters.problem(datacenter)
        if view.is_ready and view.age_s > self._config.stale_s_max:
            return self._consult(SiteInstances(datacenter, problem=problem or UNREACHABLE, is_missing=True))
        if view.is_ready:
            instances = self._watches.instances(key, self._watches.by_key.get(key))
            if key not in self._watches.by_key:  # no such service, or it has just gone
                used.append(self._watch_or_names(key))
            return self._consult(SiteInstances(datacenter, instances, view.age_s, problem or UNREACHABLE))
        if not problem and (wait := _wait_briefly(watched)):
            return wait
        return self._consult(SiteInstances(datacenter, problem=problem or SILENT, is_missing=True))

    def _consult(self, site: SiteInstances) -> SiteInstances:
        if self.consulted is not None:
            self.consulted[site.datacenter.lower()] = site
        return site

    def _watch_or_names(self, key: WatchKey) -> Watched:
        """Watch the data for `key`, or the service names if they do not list that service. It may still be loading."""
        if self._watches.watch(key) is None:
            key = (NAMES, "", key[2])
            self._watches.watch(key)
        return self._watches.by_key[key]

    def _watch_datacenters(self) -> Watched | Wait:
        if self.links is None:
            self.links = Watched(self._source.datacenters)
            self.links.remove = self.links.view.on_change(self._datacenters_changed)
        return self.links if self.links.view.is_ready else Wait(self.links.view)

    def _datacenters_changed(self) -> None:
        if self.links is not None:
            self._watches.changed(self.links)
        for key, watched in list(self._watches.by_key.items()):
            if key[2].is_closed:
                self._watches.unwatch(key, watched)


def _wait_briefly(watched: Watched) -> Wait | None:
    """Return a `Wait` for data that is loading, or None if queries have waited long enough for it."""
    watched.patience = watched.patience or Patience(watched.view)
    return None if watched.patience.is_ready else Wait(watched.patience)


def _depending(plan: AnswerPlan | int, watched: Sequence[Watched]) -> Planned | int:
    """Pair a plan with the watches whose changes invalidate it. A bare rcode is returned unchanged."""
    return plan if isinstance(plan, int) else Planned(plan, tuple(dict.fromkeys(watched)))
