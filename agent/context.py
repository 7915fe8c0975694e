"""The class `Agent`, which gives HTTP handlers and background tasks access to the parts of the running agent.

`wiring/parts.py` builds the instance. `Agent.in_datacenter` derives one from it for each linked datacenter.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from rostra.agent.cluster.access.authorizers import Known
from rostra.agent.cluster.access.token_watches import TokenWatches
from rostra.agent.cluster.access.tokens import Tokens
from rostra.agent.cluster.caching.known_locks import KnownLocks
from rostra.agent.cluster.caching.listing_indexes import ListingIndexes
from rostra.agent.cluster.caching.start_index import StartIndex
from rostra.agent.cluster.contact import Contact
from rostra.agent.cluster.interface import SickServer
from rostra.agent.cluster.sites.datacenters import Datacenters, Site
from rostra.agent.cluster.sites.remote_policy import RemotePolicy
from rostra.agent.offline.state import OfflineState
from rostra.agent.proxies.flows.record_queue import RecordQueue
from rostra.agent.settings.table import Config
from rostra.agent.views.api_differences import ApiDifferences
from rostra.agent.views.fast_path import FastPath
from rostra.runtime.observability.metrics import Histogram, Metrics
from rostra.wire.caller import Caller

if TYPE_CHECKING:
    from rostra.agent.cluster.caching.cache import Results
    from rostra.agent.cluster.connection.server_process import ServerProcess
    from rostra.agent.cluster.interface import Servers
    from rostra.agent.proxies.envoy.instances import Envoys
    from rostra.agent.proxies.flows.collector import FlowCollector
    from rostra.agent.proxies.snapshots.leaf import Leaves
    from rostra.agent.proxies.snapshots.proxy_configs import ProxyConfigs
    from rostra.agent.registration.anti_entropy import AntiEntropy
    from rostra.agent.registration.local import LocalAgent


@dataclass(slots=True)
class ServerStats:
    """The latest stats of this host's server process, and when they were requested (monotonic seconds)."""

    asked_at: float = -1.0
    numbers: dict[str, Any] = field(default_factory=dict)
    #: In milliseconds. Kept between requests, because a summary reports only what is new since it was last read.
    timers: dict[str, Histogram] = field(default_factory=dict)


@dataclass(slots=True)
class CurrentConfig:
    """Holder of the configuration in force. A reload replaces it, and so does a new access policy of the servers."""

    config: Config = field(default_factory=Config)


@dataclass(slots=True)
class FrontHooks:
    """How the API reaches this host's part in a live migration from Consul."""

    status: Callable[[], dict[str, Any]] = field(default=lambda: {"Attached": False, "Fronted": False})
    step: Callable[[str, dict[str, Any]], Awaitable[None]] | None = None


@dataclass(slots=True, eq=False, kw_only=True)
class Agent:
    """The parts of a running agent. `server_process` is None on a client.

    `force_leave(node, prune, caller)` removes another node from the cluster. `leave()` removes this node and stops the
    agent. `join` asks an address for servers, and `reload` rereads the configuration. All raise RostraError.
    """

    servers: Servers
    results: Results
    datacenters: Datacenters = field(default_factory=Datacenters)
    metrics: Metrics = field(default_factory=Metrics)
    node_name: str = ""
    node_id: str = ""
    datacenter: str = "dc1"
    current_config: CurrentConfig = field(default_factory=CurrentConfig)
    local: LocalAgent
    leaves: Leaves
    proxies: ProxyConfigs
    envoys: Envoys
    flows: FlowCollector
    telemetry: RecordQueue = field(default_factory=RecordQueue)
    sync: AntiEntropy | None = None
    offline: OfflineState | None = None  # None without a data directory
    server_process: ServerProcess | None = None
    tokens: Tokens = field(default_factory=Tokens)
    token_watches: TokenWatches = field(default_factory=TokenWatches)
    force_leave: Callable[[str, bool, Caller], Awaitable[object]]
    leave: Callable[[], Awaitable[None]]
    join: Callable[[str], Awaitable[None]]
    reload: Callable[[], Awaitable[Config]]
    #: Resolves a caller's token, for endpoints that the agent serves itself. None while ACLs are off, which
    #: the servers can change at any time: see `wiring/access.py`.
    authorize: Callable[[Caller], Awaitable[Known]] | None = None
    #: Like `authorize`, but it may lag behind a change of the token: see `AgentAuthorizers.recent`.
    authorize_recent: Callable[[Caller], Awaitable[Known]] | None = None
    contact: Contact = field(default_factory=Contact.established)
    sick_server: Callable[[], SickServer | None] = field(default=lambda: None)
    start_index: StartIndex = field(default_factory=StartIndex)
    known_locks: KnownLocks = field(default_factory=KnownLocks)
    listing_indexes: ListingIndexes = field(default_factory=ListingIndexes)
    fast_path: FastPath = field(default_factory=FastPath)
    front: FrontHooks = field(default_factory=FrontHooks)
    api_differences: ApiDifferences = field(default_factory=ApiDifferences)
    server_stats: ServerStats = field(default_factory=ServerStats)
    #: Limits concurrent service summaries. Anybody may request one, and snapshots need the connection's few streams.
    summary_slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(2))
    #: Held from the creation of a service's token until the service is registered with it.
    creating_token: asyncio.Lock = field(default_factory=asyncio.Lock)
    #: Held while a snapshot is restored through this agent, which buffers it on disk.
    restoring: asyncio.Lock = field(default_factory=asyncio.Lock)
    _home: Agent | None = None
    _remote_policy: RemotePolicy | None = None
    _remote: dict[str, Agent] = field(default_factory=dict)  # by datacenter

    @property
    def config(self) -> Config:
        return self.current_config.config

    @property
    def home(self) -> Agent:
        """The agent for this node's own datacenter."""
        return self._home or self

    @property
    def is_remote(self) -> bool:
        """True if `in_datacenter` derived this agent for another datacenter."""
        return self._home is not None

    @property
    def near_node(self) -> str:
        """The node that `?near=_agent` means. Another datacenter has no coordinate of this node, so it is "" there."""
        return "" if self.is_remote else self.node_name

    async def intentions_default_allow(self) -> bool:
        """Return whether `datacenter` allows a connection that matches no intention. Raises NoLeader."""
        if self._remote_policy is None:
            return self.config.intentions_default_allow
        return (await self._remote_policy.defaults())["intentions_allow"]

    async def in_datacenter(self, name: str) -> Agent:
        """Return the agent for the datacenter `name`, or `home` for "". Raises NoLeader if there is no link to it.

        For another datacenter, `servers`, `results`, `datacenter` and `authorize` are that datacenter's. All other
        parts, such as `local` and `config`, remain those of this node.
        """
        home = self.home
        if name in ("", home.datacenter):
            return home
        site = await home.datacenters.site(name)
        remote = home._remote.get(name)
        if remote is None or remote.results is not site.results:
            for removed in home._remote.keys() - home.datacenters.names():
                del home._remote[removed]
            remote = home._remote[name] = home._for_site(site)
        return remote

    def _for_site(self, site: Site) -> Agent:
        policy = RemotePolicy(site, self.config.acl_down_policy)
        return replace(
            self,
            servers=site.servers,
            results=site.results,
            datacenter=site.name,
            authorize=policy.authorize,
            authorize_recent=None,
            token_watches=TokenWatches(),  # this datacenter may not know the token
            summary_slots=asyncio.Semaphore(1),  # a slow link must not delay local summaries
            _home=self,
            _remote_policy=policy,
            _remote={},
        )
