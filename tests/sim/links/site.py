"""A simulated site: a cluster whose servers also run the real `Federation`, and the network between sites.

TLS is left out, as within a cluster: the acceptor of a connection knows the dialler's site, and selects the link by the
server name that the dialler would have sent.
"""

import asyncio
from collections.abc import Callable
from typing import Any

from rostra.runtime.tls.link_ca import server_name
from rostra.server.federation.parts import Federation
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import MethodHandler
from rostra.server.settings import ServerSettings
from tests.sim.cluster import Profile, SimulatedCluster
from tests.sim.links.oracle import LinkOracle, SiteOracle
from tests.sim.network import End, Network, Path, Process
from tests.sim.server import Server
from tests.sim.world import World

#: The first primary of every run.
PRIMARY = "dc1"


def site_of(host: str) -> str:
    """Return the datacenter of a host, such as "dc2" of "dc2-s1"."""
    return host.partition("-")[0]


class WideNetwork(Network):
    """A network with a one-way delay of `delay_s` between sites. The site `firewalled`, if any, can only dial out."""

    def __init__(self, world: World, delay_s: float, firewalled: str) -> None:
        super().__init__(world)
        self.delay_s = delay_s
        self.firewalled = firewalled

    def path(self, source: str, target: str) -> Path:
        is_new = (source, target) not in self._paths
        path = super().path(source, target)
        if is_new and site_of(source) != site_of(target):
            path.delay_s = self.delay_s
            path.jitter_s = self.delay_s / 5
        return path

    async def connect(self, process: Process, factory: Callable[[], Any], host: str) -> tuple[End, Any]:
        if site_of(process.host) != site_of(host) == self.firewalled:
            await asyncio.Event().wait()  # the firewall drops the packets, and the dialler times out
        return await super().connect(process, factory, host)


class SiteServer(Server):
    """A server that takes part in links, and admits every agent."""

    def _start(self) -> None:
        self._federation_tasks: list[asyncio.Task[Any]] = []
        super()._start()
        self.federation.attach(self.endpoint.dispatcher)

    def _handlers(self) -> dict[str, MethodHandler]:
        site = self.cluster
        self.federation = Federation(
            self.node,
            ServerSettings(self.name, "", self.host, self.host, site.datacenter, site.primary_datacenter),
            identity=self,  # type: ignore[arg-type]
            peers=self.peers,
            authorizers=None,  # type: ignore[arg-type]
            spawn=self.spawn,
            directory=None,
        )
        return super()._handlers() | self.federation.table

    async def _enrol(self, peer: Peer) -> None:
        pass

    def _started(self) -> None:
        self._federation_tasks = [self.spawn(task()) for task in self.federation.tasks.values()]

    async def stop(self) -> None:
        for task in reversed(self._federation_tasks):
            task.cancel()
        await super().stop()

    def incoming(self, transport: End) -> None:
        other: Any = transport.other
        if other.cluster is self.cluster:
            super().incoming(transport)
            return
        name = server_name(other.cluster.datacenter, other.cluster.id)
        selected = self.federation.connections.handshakes.select(name.encode())
        if selected is None:
            transport.abort()  # the TLS handshake would fail
            return
        connection, first = self.endpoint._expecting(other.host)
        transport.protocol = connection
        connection.connection_made(transport)  # type: ignore[arg-type]
        peer = Peer(key_hash="", address=other.host, role="link")
        self.spawn(self.endpoint._greet(connection, first, peer, selected[1]))


class Site(SimulatedCluster):
    """One datacenter. Its own clients write and read locally, as in a run with one cluster."""

    primary_datacenter = PRIMARY
    server_class = SiteServer
    oracle: SiteOracle

    def __init__(self, world: World, profile: Profile, network: Network, oracle: LinkOracle, datacenter: str) -> None:
        self.datacenter = datacenter
        self.id = f"cluster-{datacenter}"
        self.host_prefix = f"{datacenter}-s"
        super().__init__(world, profile, network)
        self.oracle = oracle.sites[datacenter] = SiteOracle(world, oracle, datacenter)

    @property
    def hosts(self) -> list[str]:
        return [machine.name for machine in self.machines]

    @property
    def servers(self) -> list[Any]:
        """The running servers."""
        return [machine.server for machine in self.machines if machine.server is not None]
