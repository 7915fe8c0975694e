"""The parts of an agent that `offline_start` uses, in one process, with servers that a test can take away."""

import asyncio
import time
from contextlib import aclosing, asynccontextmanager

from msgspec.structs import replace

from rostra.agent.cluster.access.token_watches import TokenState, TokenWatches
from rostra.agent.cluster.access.tokens import Tokens
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.contact import Contact, Phase
from rostra.agent.offline.state import OfflineState
from rostra.agent.offline.state_file import Owner
from rostra.agent.proxies.snapshots.leaf import Leaves
from rostra.agent.proxies.snapshots.proxy_configs import ProxyConfigs
from rostra.agent.registration.anti_entropy import AntiEntropy
from rostra.agent.registration.local import LocalAgent
from rostra.agent.registration.sync_plan import NodeIdentity
from rostra.agent.settings.table import Config
from rostra.agent.views.dns_source import CatalogSource
from rostra.runtime.clocks.wall_clock import WallClock
from rostra.wire.caller import ANONYMOUS
from rostra.wire.errors import Denied, NoLeader
from tests.support.store_servers import StoreServers, over_the_wire
from tests.support.waiting import eventually

OWNER = Owner("node", ("ca",))
PROXY = "web-sidecar-proxy"
WITH_KEYS = {"acl_enabled": True, "offline_key_prefixes": ("config/",)}


class Servers(StoreServers):
    def __init__(self):
        super().__init__(has_mesh_ca=True)
        self.now_s = 0.0  # no time passes unless a test says so
        self.replies["status.defaults"] = {"acl_enabled": False}
        self.new_contact()

    def new_contact(self):
        """Return the contact of an agent that starts now."""
        self.contact = Contact(lambda: self.now_s)
        if self.connected:
            self.contact.leader_reported()
        else:
            self.contact.attempt_failed()
        return self.contact

    def disconnect(self):
        super().disconnect()
        self.contact.attempt_failed()

    def reconnect(self):
        super().reconnect()
        self.contact.leader_reported()


class TokenServers(Servers):
    """Servers at which each token has its own permissions. Of the results, only watches of keys are filtered."""

    def __init__(self):
        super().__init__()
        self.states = {}
        self.grant("")

    def grant(self, token, *grants, lists_keys=False):
        rules = {"who": f"token {token}", "grants": grants, "default_allow": False, "lists_keys": lists_keys}
        self.states[token] = TokenState.from_rules(rules)
        self.reconnect()

    def _state(self, token):
        if token not in self.states:
            raise Denied("ACL not found")
        return self.states[token]

    async def call(self, kind, args, *, caller=ANONYMOUS, **options):
        if kind == "acl.rights" and self.connected:
            return over_the_wire(self._state(caller.token).to_rules())
        return await super().call(kind, args, **options)

    async def watch(self, query, *, token=""):
        async with aclosing(super().watch(query)) as deltas:
            async for delta in deltas:
                can = self._state(token).can
                rows = [row for row in delta.rows if not query.kind.startswith("kv.") or can.key_read(row[0])]
                yield replace(delta, rows=rows, hides=len(rows) < len(delta.rows))


def keys_for(host, query, token):
    """Return the keys of the rows that the token would get without servers, or None if they are not stored."""
    host.offline.reads.refresh()
    try:
        return host.offline.reads.answer(query, token).rows.keys
    except NoLeader:
        return None


async def present(host, query, *tokens):
    """Use each token at the agent, and wait until `query` is stored for it."""
    for token in tokens:
        host.offline.tokens.note_presented(token)
        await eventually(lambda token=token: keys_for(host, query, token))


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
        self.offline = OfflineState(config, servers.new_contact(), lambda: owner, self.sync, self.proxies)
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
        wait_s = 0.0 if self.offline.outage.phase >= Phase.CUT_OFF else 5.0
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
