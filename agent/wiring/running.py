"""Starts and stops all parts of an agent. They start in this order:

    join port  →  connection to a server  →  local state  →  HTTP  →  anti-entropy, DNS  →  sidecars

Once the HTTP writes under way have ended, parts stop in reverse order, within two seconds. On a server, `agent/run.py`
spawns the server process before it imports this module, because that process takes longer to start.
"""

import asyncio
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from rostra import __version__
from rostra.agent.api.agent.dns import in_lines, source_for
from rostra.agent.checks.tls import AgentTls, use_agent_tls
from rostra.agent.cluster.access.tokens import Tokens
from rostra.agent.cluster.connection.dialed import ServerAddress
from rostra.agent.cluster.connection.known_servers import KnownServers, go_to_replicas
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.cluster.connection.server_process import ServerProcess
from rostra.agent.cluster.connection.sick_servers import ServerFallback, SickServers
from rostra.agent.cluster.contact import Contact
from rostra.agent.cluster.membership.coordinate import CoordinateUpdater
from rostra.agent.cluster.membership.discovery import Discovery
from rostra.agent.cluster.membership.enrolment import Certificate, follow_server_certificate, follow_server_trust
from rostra.agent.cluster.membership.join import AgentInfo, JoinListener, ServerHint, serve_indirect_probes
from rostra.agent.cluster.membership.node_settings import data_dir
from rostra.agent.cluster.sites.wan_join import ConfiguredLinks
from rostra.agent.config import Config
from rostra.agent.config.reconnect import SHORT_TIMEOUT_REMEDY, short_timeout
from rostra.agent.config.tls import HTTPS
from rostra.agent.context import Agent
from rostra.agent.envoy.ads_ports import AdsPorts
from rostra.agent.front_loader import FrontLoader
from rostra.agent.handlers import Handlers
from rostra.agent.own_address import AddressWatch
from rostra.agent.proxies.maintenance import enforce_maintenance
from rostra.agent.registration.local import LocalAgent
from rostra.agent.registration.usage_report import UsageReport
from rostra.agent.reload import Reload
from rostra.agent.telemetry.gauges import log_metrics_at_each
from rostra.agent.telemetry.statsd import push_to_statsd
from rostra.agent.views.dns_source import CatalogSource, dns_config
from rostra.agent.views.row_filters import mesh_rule
from rostra.agent.wiring.departure import Departure
from rostra.agent.wiring.lifetime import Lifetime
from rostra.agent.wiring.listening import add_ipv4, build_http, listen_error, serve_http, tls_context
from rostra.agent.wiring.mesh import listen_ads, serve_mesh
from rostra.agent.wiring.offline import start_offline_state
from rostra.agent.wiring.own_node import OwnNode
from rostra.agent.wiring.parts import build_agent
from rostra.agent.wiring.server_search import ServerSearch
from rostra.dns.serve import DnsServer
from rostra.runtime.consul_version import CURRENT, node_meta
from rostra.runtime.network.targets import Targets
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as logging
from rostra.runtime.observability.loop_lag import LoopSteps
from rostra.runtime.observability.metrics import Metrics
from rostra.runtime.process import build, stored_sockets, systemd, tuning
from rostra.runtime.tls.node_role import server_key_hash
from rostra.wire.errors import Conflict

#: How long DNS queries that arrived during a restart wait for a server.
AWAITED_S = 3.0

log = logging.get("agent")


class RunningAgent:
    """All parts of one agent. `start` raises RostraError for problems that an operator must fix."""

    def __init__(
        self,
        config: Config,
        server_process: ServerProcess | None,
        request_stop: Callable[[], None],
        *,
        read: Callable[[Config], Config],
        hang_up: asyncio.Event,
        given_tokens: dict[str, str] | None = None,
    ) -> None:
        """Prepare the agent without starting it.

        Calling `request_stop` makes the agent exit. The event `hang_up` is set on SIGHUP. The agent then calls `read`
        to reload its configuration. `given_tokens` were set over HTTP before a restart in place.
        """
        self._read = read
        self._hang_up = hang_up
        self.metrics_requested = asyncio.Event()
        self._given_tokens = given_tokens
        self.lifetime = Lifetime(request_stop)
        self.node = OwnNode(config, server_process, self.lifetime)
        self.search = ServerSearch(self.node, self.lifetime)
        self.departure = Departure(self.node, self.lifetime)
        self._tasks = self.lifetime.tasks

    async def start(self) -> None:
        node = self.node
        lifetime = self.lifetime
        config = node.config
        known = self.search.known
        metrics = Metrics()
        LoopSteps(metrics.histogram("loop.step")).start()
        node_id = await node.open()
        if config.start_join:
            await self.search.join_now()
        connection = Connection(node, lifetime, self.search, node_id)
        link = self._link = self.departure.link = connection.link
        if data_dir(config):
            await node.load_identity()
        agent, reload = self._build(node_id, metrics)
        if data_dir(config):
            await agent.proxies.host_denies.load(Path(config.data_dir))
        self.departure.offline = agent.offline
        await start_offline_state(lifetime, link, agent, known)
        reload.parts.append(partial(apply_config, node, lifetime, link, agent))
        http = build_http(lifetime, agent, reload)
        self.departure.holders_may_wait_s = http.lock_clients.holders_may_wait_s
        if not config.dev:
            await open_join_port(node, lifetime, link, known)
        connection.start(agent.tokens)
        self._tasks.start("learn the start index", agent.start_index.learn(link))
        await self._start_local_state(agent.local, reload)
        http_url, own_url = await serve_http(node, http, reload)  # waiting requests must find the local services
        await self._start_sync(agent)
        dns = await serve_dns(node, lifetime, agent, reload, known)
        dns_port = config.dns_port if dns is None else dns.port
        ads_ports = await serve_mesh(node, lifetime, link, agent, reload, own_url)
        await serve_front(node, lifetime, agent, reload, dns, ads_ports)
        self._start_handlers(agent, reload, config, http_url or own_url)
        self._start_tasks(agent, reload)
        tuning.freeze_startup_objects()
        log.info("agent is running", node=config.node_name, http=http_url, dns=dns_port, server=node.is_server)

    async def stop(self) -> None:
        await self.lifetime.stop()

    def watch_address(self, watch: AddressWatch) -> None:
        """Stop the agent when its host has a new address, and fail the node while it has none."""
        self._tasks.supervise(
            "watch this host's address", partial(watch.run, self.lifetime.request_stop, self._link.suspend)
        )

    def _build(self, node_id: str, metrics: Metrics) -> tuple[Agent, Reload]:
        self.parts, reload = build_agent(
            self.node,
            self.lifetime,
            self._link,
            self.search,
            self.departure,
            node_id=node_id,
            metrics=metrics,
            read=self._read,
            given_tokens=self._given_tokens,
        )
        add_gauges(self.node, self._link, self.parts)
        return self.parts, reload

    async def _start_local_state(self, local: LocalAgent, reload: Reload) -> None:
        use_check_tls(self.node.config)
        await local.start()
        self.lifetime.stop_steps.append(("local state", local.stop))
        await reload.begin()
        await local.forget_orphans()

    async def _start_sync(self, agent: Agent) -> None:
        link = self._link
        sync = agent.sync
        assert sync is not None
        await sync.start()
        self.departure.sync = sync
        self.lifetime.stop_steps.append(("sync", sync.stop))
        self._report_usage(agent)
        self._tasks.supervise("report refused registrations", partial(sync.refusal_report.keep_sending, sync.servers))
        self._tasks.supervise("report host denies", partial(agent.proxies.host_denies.report.keep_sending, link))
        self._tasks.supervise("maintenance without servers", partial(enforce_maintenance, agent.proxies, sync))
        self._tasks.supervise("report held check changes", partial(sync.local.held_changes.report, sync.servers))
        if agent.offline is not None:
            self._tasks.supervise("offline state", agent.offline.run)

    def _report_usage(self, agent: Agent) -> None:
        config = self.node.config
        if problem := short_timeout(config.server, config.reconnect_timeout_s, config.advertise_reconnect_timeout_s):
            conditions.record("reconnect timeout", problem, SHORT_TIMEOUT_REMEDY)
        usage = UsageReport(
            self._link, agent.local, agent.tokens, lambda: agent.config, agent.creating_token, agent.contact
        )
        self._link.on_connected.append(usage.repeat)
        self._tasks.supervise("report tokens in use", usage.keep)

    def _start_handlers(self, agent: Agent, reload: Reload, config: Config, url: str) -> None:
        handlers = Handlers(url, agent.tokens)
        agent.tokens.on_change.append(lambda: handlers.follow(agent.config))
        handlers.follow(config)
        self.lifetime.stop_steps.append(("handlers", handlers.stop))
        reload.parts.append(handlers.follow)

    def _start_tasks(self, agent: Agent, reload: Reload) -> None:
        link = self._link
        if self.node.is_server and not self.node.config.dev:
            self._tasks.supervise(
                "tell the server process where to join", partial(self.search.feed_server_process, link)
            )
        if self.node.is_server:
            discovery = Discovery(self._tasks, self.node.config.retry_interval_wan_s)
            links = ConfiguredLinks(link, agent.results, agent.tokens, lambda: self.node.config, discovery)
            self._tasks.supervise("link with other datacenters", links.run)
        if self.node.auto_encrypt is not None:
            self._tasks.supervise("auto_encrypt", partial(self.node.auto_encrypt.keep, link, agent.results))
        if agent.offline is not None:
            self.lifetime.stop_steps.append(("last write of the offline state", agent.offline.stop))
        self._tasks.supervise("reload at SIGHUP", partial(reload.at_each, self._hang_up))
        self._tasks.supervise("log metrics at SIGUSR1", partial(log_metrics_at_each, agent, self.metrics_requested))
        self._tasks.supervise("reload when files change", reload.when_files_change)
        self._tasks.supervise("push to statsd", partial(push_to_statsd, agent))
        self._tasks.supervise("tell systemd", systemd.run_watchdog)
        self._tasks.supervise("garbage collection", tuning.collect_periodically)
        self._tasks.supervise("leak collection", partial(tuning.collect_leaks, agent.results.size_in_rows))


class Connection:
    """Builds the link to a server. `start` connects it."""

    def __init__(self, node: OwnNode, lifetime: Lifetime, search: ServerSearch, node_id: str) -> None:
        self._node = node
        self._lifetime = lifetime
        self._search = search
        self._fallback: ServerFallback | None = None  # only on a server
        self.link: ServerLink = self._build_link(node_id)

    def start(self, tokens: Tokens) -> None:
        link = self.link
        tasks = self._lifetime.tasks
        if (server_process := self._node.server_process) is not None:
            server_process.is_connected = lambda: link.reaches_own_server
            self._fallback = ServerFallback(link, lambda: server_process.socket_path, self._search.other_servers)
            tasks.supervise("server process", server_process.live)
            tasks.supervise("return to this host's server", self._fallback.keep_returning)
        tasks.supervise("session with a server", link.run)
        candidates = self._fallback.alternatives if self._fallback else self._search.other_servers
        tasks.supervise("leave a sick server", SickServers(link, candidates).keep_avoiding)
        link.on_connected.append(self._connected)
        tasks.supervise("follow the servers", partial(self._search.known.keep, link))
        if not self._node.config.disable_coordinates:
            tasks.supervise(
                "place among the nodes",
                CoordinateUpdater(self._node.config.node_name, link, self._search.known, tokens).keep,
            )
        if self._node.server_process is None:
            tasks.supervise(
                "go to replicas", partial(go_to_replicas, link, self._search.known, self._node.config.node_name)
            )
            assert self._node.identity is not None
            certificate = Certificate(self._node.identity, link, wall=self._node.wall, prove=link.prove)
            link.on_connected.append(certificate.kick)
            link.on_refused.append(certificate.refused)
            tasks.supervise("node certificate", certificate.keep)
            tasks.supervise("cluster CA", certificate.follow_trust)

    def _build_link(self, node_id: str) -> ServerLink:
        config = self._node.config
        return ServerLink(
            addresses=self._addresses,
            context=self._node.client_context,
            about=lambda: {
                "name": config.node_name,
                "node_id": node_id,
                "role": "server" if self._node.is_server else "client",
                "address": config.advertise_addr or config.bind_addr,
                "serf_port": config.join_port,
                "datacenter": config.datacenter,
                "version": __version__,
                "process": self._node.process_id,
                "is_new": not self.link.reconnects,
                "has_server_process": self._node.is_server,
            },
            proof=self._node.ca_proof,
            key_of=server_key_hash,
            spawn=self._lifetime.spawn,
            contact=Contact(
                asyncio.get_running_loop().time,
                fleet=lambda: self._search.known.fleet,
                is_server=self._node.is_server,
                raft_multiplier=config.raft_multiplier,
            ),
        )

    async def _addresses(self, has_failed: bool) -> list[ServerAddress]:
        if self._fallback is not None:
            return self._fallback.addresses()
        return await self._search.addresses(has_failed)

    def _connected(self) -> None:
        self._lifetime.tasks.start("learn the servers", self._search.known.learn(self.link))


async def serve_dns(
    node: OwnNode, lifetime: Lifetime, agent: Agent, reload: Reload, known: KnownServers
) -> DnsServer | None:
    """Start the DNS server, if enabled."""
    config = node.config
    if config.dns_port < 0:
        return None
    tokens = agent.tokens
    source = _dns_source(agent)
    token = tokens.dns
    translates = config.translate_wan_addrs
    hosts = config.dns_addrs or config.client_addrs
    count = agent.metrics.count
    explain = partial(in_lines, agent)
    dns = DnsServer(dns_config(config), source, hosts=hosts, port=config.dns_port, count=count, explain=explain)
    dns.measure(agent.metrics)

    def follow_fleet() -> None:
        if known:
            source.expect(known.fleet)

    def follow_source() -> None:
        nonlocal source, token, translates
        if (tokens.dns, agent.config.translate_wan_addrs) != (token, translates):
            before = source
            source = _dns_source(agent)
            token = tokens.dns
            translates = agent.config.translate_wan_addrs
            dns.use_source(source)
            before.close()
            follow_fleet()

    follow_fleet()
    known.on_learnt.append(follow_fleet)
    tokens.on_change.append(follow_source)
    if stored_sockets.IS_AWAITED:
        await source.ready(AWAITED_S)
    if agent.offline and agent.offline.dns and agent.offline.dns.file.records:
        dns.resolver.expect_names(AWAITED_S)
    await dns.start()
    lifetime.stop_steps.append(("dns", dns.stop))
    await add_ipv4(node.config, "dns", lambda host: dns.listen([host], dns.port))
    reload.parts.append(lambda config: dns.follow(dns_config(config)))
    reload.parts.append(lambda config: follow_source())
    return dns


def _dns_source(agent: Agent) -> CatalogSource:
    """Return the catalog source for DNS. It uses the agent's DNS token, because DNS queries carry none."""
    token = agent.tokens.dns
    seldom = logging.RateLimited(log, 60.0)
    source = source_for(agent, token)
    source.on_refusal(lambda e: seldom.warn("DNS answers SERVFAIL", error=agent.tokens.named(e, token).message))
    return source


async def open_join_port(node: OwnNode, lifetime: Lifetime, link: ServerLink, known: KnownServers) -> None:
    """Listen on the join port (8301 by default) for joining nodes and for liveness probes.

    Raises Conflict if the port cannot be opened. The agent must not run without the port, because a node that
    cannot be probed would be declared failed.
    """
    config = node.config
    identity = await node.load_identity()
    is_server = node.is_server
    if is_server:
        lifetime.tasks.supervise("node certificate", partial(follow_server_certificate, identity, node.wall))
        lifetime.tasks.supervise("cluster CA", partial(follow_server_trust, identity, link))
    info = AgentInfo(
        node_id=identity.node_id,
        name=config.node_name,
        role="server" if is_server else "client",
        datacenter=config.datacenter,
        version=__version__,
        rpc_address=(config.advertise_addr or config.bind_addr) if is_server else "",
        rpc_port=config.server_port if is_server else 0,
        key_hash=identity.key_hash,
        process=node.process_id,
    )
    listener = JoinListener(
        identity,
        lambda: info,
        lambda: [ServerHint(s.host, s.port, s.key_hash) for s in known.now],
        networks=config.node_networks,
    )
    host = config.listen_address(config.join_addr)
    flag = "serf_lan" if config.join_addr else "-bind"
    try:
        await listener.start(host, config.join_port)
    except OSError as e:
        raise Conflict(
            f"cannot listen for joins and probes on {host}:{config.join_port}: "
            f"{listen_error(e, '-serf-lan-port or ports.serf_lan', flag)}"
        ) from None
    lifetime.stop_steps.append(("join port", listener.stop))
    lifetime.tasks.supervise("probe for the leader", partial(serve_indirect_probes, link, identity))


# Applies a reloaded configuration to the parts that do not follow it themselves.


def apply_config(node: OwnNode, lifetime: Lifetime, link: ServerLink, agent: Agent, config: Config) -> None:
    """Apply a reloaded configuration to tokens, checks, node metadata and logging."""
    before, node.config = node.config, config
    agent.tokens.follow(config)
    use_check_tls(config)
    local = agent.local
    sync = agent.sync
    local.check_update_interval_s = config.check_update_interval_s
    local.disable_flap_damping = config.disable_flap_damping
    local.drain_timeout_s = config.drain_timeout_s
    local.inherits_address = config.consul_api == CURRENT
    local.limit(Targets(config.check_targets))
    agent.proxies.use_rule(mesh_rule(config.consul_api))
    local.output_bytes_max = config.check_output_bytes_max
    local.discard_output = config.discard_check_output
    assert sync is not None
    sync.identity = replace(sync.identity, meta=node_meta(config.consul_api, config.node_meta))
    sync.writes_intervals = config.consul_api == CURRENT
    sync.trigger()
    if (before.log_level, before.log_json) != (config.log_level, config.log_json):
        logging.configure(config.log_level, as_json=config.log_json)
        if node.server_process is not None:
            lifetime.tasks.start(
                "log level of the server process",
                node.server_process.log_as(config.log_level, config.log_json, link),
            )


def use_check_tls(config: Config) -> None:
    use_agent_tls(AgentTls(config.check_anchors, config.check_certificate.reveal()))


async def serve_front(
    node: OwnNode, lifetime: Lifetime, agent: Agent, reload: Reload, dns: DnsServer | None, ads: AdsPorts
) -> None:
    """Continue this host's part in a live migration from Consul, if it has one."""
    front = FrontLoader(agent, dns, partial(tls_context, node, reload, HTTPS), partial(listen_ads, node, ads, reload))
    await front.start()
    agent.front.step = lambda name, given: lifetime.shielded("migration step", front.step(name, given))
    reload.parts.append(front.follow)
    lifetime.stop_steps.append(("front", front.stop))
    lifetime.finish_steps.append(("front", front.finish_writes))


def add_gauges(node: OwnNode, link: ServerLink, agent: Agent) -> None:
    """Register the gauges of an agent's process and of its main parts."""
    metrics = agent.metrics
    assert agent.sync is not None
    for part in (link, agent.results, agent.sync, agent.leaves, agent.envoys):
        part.measure(metrics)
    if (server_process := node.server_process) is not None:
        metrics.gauge("core.up", lambda: int(server_process.is_running))
    for name in ("runtime.rss_bytes", "runtime.alloc_bytes", "runtime.sys_bytes"):  # the last two are Consul's
        metrics.gauge(name, tuning.resident_bytes)
    metrics.gauge("runtime.heap_objects", sys.getallocatedblocks)
    metrics.gauge("runtime.tasks", lambda: len(asyncio.all_tasks()))
    metrics.gauge("agent.tls.cert.expiry", node.certificate_expires_in_s)
    metrics.gauge("version", 1, {"version": __version__} | ({"build": build.BUILD} if build.BUILD else {}))
