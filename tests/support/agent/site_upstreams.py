"""The watched data from which an agent resolves upstreams at other sites."""

from typing import Any

from rostra.agent.proxies.snapshots.sites import Sites
from rostra.agent.proxies.snapshots.upstreams import resolve, with_defaults
from rostra.connect_proxy.snapshot import Upstream
from rostra.mesh.chain import Options, chain_part
from rostra.mesh.entries import decode, key_of
from rostra.server.state.discovery.health import ConnectInstances
from rostra.server.state.engine.rows import CheckRow, ConfigEntryRow, NodeRow, ServiceRow
from rostra.server.state.federation.imported import IMPORTED, ImportedInstances, ImportedService, ImportedServices
from rostra.server.state.federation.link import ACTIVE, LinkRow, Links
from rostra.server.state.federation.site_trust import SiteTrustRow, SiteTrusts
from rostra.server.state.mesh.config_entry import ChainEntries, ConfigEntries

HERE = Options("dc1", "one.consul", "dc1")


def entry(kind: str, name: str = "web", **fields: Any) -> Any:
    decoded, errors = decode({"Kind": kind, "Name": name, **fields})
    assert not errors
    return decoded


def instance(address: str, status: str = "passing", **fields: Any) -> Any:
    service = ServiceRow(node="n", id=address, name="x", address=address, port=1, **fields)
    return NodeRow("n", "", "", ""), service, (CheckRow("n", "c", "c", status),)


class World:
    """Stands in for a `WatchSet`. dc2 is 80 ms away, dc3 20 ms, and the peer `eu`, whose datacenter is dc1, 50 ms."""

    def __init__(self) -> None:
        self.results: dict[Any, dict[Any, Any]] = {Links(): {}, SiteTrusts(): {}}
        self.asked: set[Any] = set()
        self.put(ConnectInstances("web"), instance("10.1.0.1"))
        for site, rtt_ms, address in (("dc2", 80, "10.2.0.1"), ("dc3", 20, "10.3.0.1"), ("eu", 50, "10.4.0.1")):
            datacenter = "dc1" if site == "eu" else site
            self.results[Links()][site] = LinkRow(site, ACTIVE, rtt_us=rtt_ms * 1000)
            self.results[SiteTrusts()][site] = SiteTrustRow(site, site == "eu", f"{site}.consul", datacenter, (), "us")
            self.put(ImportedInstances(site, "web", True), instance(address))
        self.put(ImportedServices("eu", "web"), ImportedService("eu", "web", IMPORTED, "", True))

    def put(self, query: Any, *rows: Any) -> None:
        self.results[query] = dict(enumerate(rows))

    def write(self, *entries: Any) -> None:
        self.put(ChainEntries("web"), *(ConfigEntryRow(chain_part(one)) for one in entries))
        for one in entries:
            self.put(ConfigEntries(*key_of(one)), ConfigEntryRow(one))

    def rows_if_any(self, query: Any) -> dict[Any, Any]:
        self.asked.add(query)
        return self.results.get(query, {})

    def is_empty(self, query: Any) -> bool:
        return not self.rows_if_any(query)

    def index_if_any(self, query, make):
        return dict(self.each(query, make))

    def each(self, query: Any, make: Any) -> tuple[Any, ...]:
        return tuple(filter(None, map(make, self.rows_if_any(query).values())))

    def upstream(self, proxy: Any = None, **fields: Any) -> Upstream:
        watched: Any = self
        given = {"destination_name": "web", "local_bind_port": 1} | fields
        proxy = with_defaults({"destination_service_name": "app", "upstreams": (given,)} | (proxy or {}), watched)
        self.sites = Sites(watched, HERE, "caller")
        found = resolve(proxy["upstreams"][0], watched, HERE, self.sites)
        assert found is not None
        return found

    def addresses(self, proxy: Any = None, **fields: Any) -> list[str]:
        return [one.address for priority in self.upstream(proxy, **fields).priorities for one in priority.endpoints]
