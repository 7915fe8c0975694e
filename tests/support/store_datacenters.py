"""`Datacenters` over plain Stores: linked sites without a network, whose links a test sets by hand."""

from collections.abc import AsyncIterator, Callable
from typing import Any

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.interface import Barrier, Delta, Mode
from rostra.agent.cluster.sites.datacenters import Datacenters, Site
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.federation.link import ACTIVE, FAILING, LinkRow, by_round_trip
from rostra.wire.errors import NO_PATH, NoLeader, RostraError
from rostra.wire.methods.acl import ACL_RESOLVE
from rostra.wire.reasons import Reason
from tests.support.store_servers import StoreServers

SINCE_MS = 1_700_000_000_000
SINCE = "2023-11-14T22:13:20Z"


class SiteServers(StoreServers):
    """Another site's servers. Reads and new watches raise `refusal`, and wait for `barrier_gate`."""

    refusal: RostraError | None = None

    async def barrier(self, mode: Mode) -> Barrier:
        if self.refusal is not None:
            raise self.refusal
        return await super().barrier(mode)

    async def call(self, kind: str, args: dict[str, Any], **options: Any) -> Any:
        if kind == ACL_RESOLVE:
            return {"grants": (), "default_allow": True, "lists_keys": False, "who": "anonymous token"}
        return await super().call(kind, args, **options)

    async def watch(self, query: Any, *, token: str = "") -> AsyncIterator[Delta]:
        if self.refusal is not None or not self.connected:
            raise self.refusal or NoLeader()
        if self.barrier_gate is not None:
            self.watches_started += 1
            await self.barrier_gate.wait()
        async for delta in super().watch(query, token=token):
            yield delta


class StoreDatacenters(Datacenters):
    def __init__(self) -> None:
        super().__init__()
        self._rows: dict[str, LinkRow] = {}
        self._stores: dict[str, Site] = {}
        self._made: list[Results] = []
        self._listeners: list[Callable[[], None]] = []

    def __getitem__(self, name: str) -> Any:
        return self._stores[name].servers

    def link(self, name: str, rtt_ms: int = 1) -> SiteServers:
        servers: Any = SiteServers()
        self._made.append(Results(servers))
        self._stores[name] = Site(name, name, servers, self._made[-1])
        self._set(LinkRow(name, ACTIVE, rtt_us=rtt_ms * 1000, since_ms=SINCE_MS))
        return servers

    def cut(self, name: str) -> None:
        self[name].disconnect()
        self._set(self._rows[name]._replace(state=FAILING, reason="connection refused"))

    def heal(self, name: str) -> None:
        self[name].reconnect()
        self._set(self._rows[name]._replace(state=ACTIVE, reason=""))

    def remove(self, name: str) -> None:
        del self._rows[name], self._stores[name]
        self._tell()

    async def close(self) -> None:
        for results in self._made:
            await results.close()

    def links(self) -> dict[str, LinkRow]:
        return self._rows

    def names(self) -> list[str]:
        return [row.name for row in by_round_trip(self._rows.values())]

    def on_change(self, callback: Callable[[], None]) -> Callable[[], None]:
        self._listeners.append(callback)
        return lambda: self._listeners.remove(callback)

    def known_site(self, name: str) -> Site | None:
        return self._stores.get(name)

    async def site(self, name: str) -> Site:
        if name not in self._stores:
            raise NoLeader(NO_PATH, Reason.NO_PATH)
        return self._stores[name]

    def _set(self, row: LinkRow) -> None:
        self._rows[row.name] = row
        self._tell()

    def _tell(self) -> None:
        for callback in list(self._listeners):
            callback()


def register(
    servers: StoreServers, node: str, address: str, status: str = "passing", wan: str = "", **service: Any
) -> None:
    """Register an instance, by default of the service `web`, with one check."""
    spec = {"name": "web", "port": 80, **service}
    spec["id"] = spec["name"]
    check = {"id": "c:" + spec["id"], "name": "c", "status": status, "service_id": spec["id"]}
    tagged = {"wan": wan} if wan else {}
    servers.apply(Register(node=node, address=address, tagged_addresses=tagged, service=spec, checks=(check,)))
