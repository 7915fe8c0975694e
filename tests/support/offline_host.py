"""The parts of an agent that `offline_start` uses, in one process, with servers that a test can take away."""

import asyncio
import time
from contextlib import asynccontextmanager

from rostra.agent.cluster.cache import Results
from rostra.agent.cluster.token_watches import TokenWatches
from rostra.agent.cluster.tokens import Tokens
from rostra.agent.offline.state import OfflineState
from rostra.agent.offline.state_file import Owner
from rostra.agent.proxycfg.leaf import Leaves
from rostra.agent.proxycfg.snapshots import ProxyConfigs
from rostra.agent.registration.anti_entropy import AntiEntropy, NodeIdentity
from rostra.agent.registration.local import LocalAgent
from rostra.agent.settings.table import Config
from rostra.agent.views.dns_source import CatalogSource
from rostra.runtime.wall_clock import WallClock
from tests.support.store_servers import StoreServers

OWNER = Owner("node", ("ca",))
PROXY = "web-sidecar-proxy"


class Servers(StoreServers):
    def __init__(self):
        super().__init__(has_mesh_ca=True)

    @property
    def has_leader(self):
        return self.connected

    @property
    def last_error(self):
        return "" if self.connected else "connection refused"

    def without_leader_s(self):
        return 0.0


class Host:
    def __init__(self, directory, servers, owner=OWNER, later_s=0.0, token="", **settings):
        self.later_s = later_s
        self.results = Results(servers)
        self.local = LocalAgent(node="n", port_is_busy=lambda address, port: False)
        self.tokens = Tokens(given={"default": token})
        config = Config(data_dir=str(directory), **{"offline_mesh": True} | settings)
        self.token_watches = TokenWatches(servers if config.acl_enabled else None)
        self.leaves = Leaves(servers, self.results, "dc1", WallClock(self.now, look_s=0.01), watches=self.token_watches)
        self.proxies = ProxyConfigs(self.local, self.leaves, self.results, "dc1", "127.0.0.7", tokens=self.tokens)
        about = NodeIdentity(name="n", id="", address="10.9.9.9", datacenter="dc1")
        self.sync = AntiEntropy(self.local, servers, self.results, about, tokens=self.tokens)
        self.offline = OfflineState(config, servers, lambda: owner, self.sync, self.proxies)
        self.offline.outage.now = self.now

    def now(self):
        return time.time() + self.later_s

    async def snapshot(self, timeout_s=5.0):
        if PROXY not in self.local.services:
            await self.local.register_service({"Name": "web", "Port": 80, "Connect": {"SidecarService": {}}})
        return (await self.proxies.wait(PROXY, timeout_s=timeout_s)).snapshot

    async def lookup(self, name):
        """Return the addresses of a service's healthy instances, or None if DNS would answer SERVFAIL."""
        dns = self.offline.dns
        wait_s = 0.0 if self.offline.outage.is_offline else 5.0
        source = CatalogSource(dns, token=self.tokens.dns, is_own=dns.is_own)
        is_ready = await source.ready(wait_s)
        view = source.service(name)
        if view is None:
            return [] if is_ready else None
        if not await view.ready(wait_s):
            return None
        return sorted(one.row[0][2] for one in view.instances() if one.status != "critical")


@asynccontextmanager
async def running(directory, servers, **options):
    host = Host(directory, servers, **options)
    await host.offline.start()
    await host.local.start()
    await host.proxies.start()
    host.offline.poll()
    polling = asyncio.create_task(host.offline.run())
    try:
        yield host
    finally:
        polling.cancel()
        await host.offline.stop()
        for part in (host.proxies, host.leaves, host.token_watches, host.sync, host.local):
            await part.stop()
        await host.offline.close()
        await host.results.close()
