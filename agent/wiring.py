"""Builds, connects, starts and stops all parts of an agent. They start in this order:

    join port  →  connection to a server  →  local state  →  HTTP  →  anti-entropy, DNS  →  sidecars

Parts stop in reverse order, within two seconds. On a server, `run.py` spawns the server process before it imports this
module, because that process takes longer to start.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import random
import signal
import ssl
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TypeVar

from rostra import __version__
from rostra.agent.api.agent.dns import in_lines, source_for
from rostra.agent.auto_encrypt import AutoEncrypt
from rostra.agent.checks.tls import AgentTls, use_agent_tls
from rostra.agent.cluster.authorizers import AgentAuthorizers, with_recovery_token
from rostra.agent.cluster.cache import Results
from rostra.agent.cluster.coordinate import CoordinateUpdater
from rostra.agent.cluster.datacenters import Datacenters
from rostra.agent.cluster.discovery import Discovery
from rostra.agent.cluster.enrolment import Certificate, follow_server_certificate, follow_server_trust
from rostra.agent.cluster.indirect_probe import serve_indirect_probes
from rostra.agent.cluster.join import AgentInfo, JoinListener, ServerHint, discover
from rostra.agent.cluster.known_servers import EVERY_AT_SERVER_S, EVERY_S, KnownServers
from rostra.agent.cluster.node_settings import api_socket, data_dir, keeps_tokens, secrets
from rostra.agent.cluster.saved_servers import FILE_NAME
from rostra.agent.cluster.server_fallback import ServerFallback
from rostra.agent.cluster.server_link import ServerAddress, ServerLink
from rostra.agent.cluster.server_order import go_to_replicas, in_order
from rostra.agent.cluster.server_process import ServerProcess
from rostra.agent.cluster.token_watches import TokenWatches
from rostra.agent.cluster.tokens import Tokens
from rostra.agent.cluster.wan_join import ConfiguredLinks
from rostra.agent.cluster.wanted_imports import WantedImports
from rostra.agent.config import Config
from rostra.agent.config.reconnect import SHORT_TIMEOUT_REMEDY, short_timeout
from rostra.agent.config.tls import GRPC, HTTPS, Listener
from rostra.agent.context import Agent, CurrentConfig
from rostra.agent.definitions.definition import Scripts
from rostra.agent.envoy.ads_ports import AdsPorts
from rostra.agent.envoy.canary_stats import report_canary_stats
from rostra.agent.envoy.health import gateway_listeners, report_problems
from rostra.agent.envoy.instances import Envoys
from rostra.agent.envoy.key_sets import watch_key_sets
from rostra.agent.envoy.limit_stats import watch_limits
from rostra.agent.envoy.sidecar_health import report_refusing_sidecars
from rostra.agent.flows.collector import FlowCollector
from rostra.agent.front_loader import FrontLoader
from rostra.agent.handlers import Handlers
from rostra.agent.http.app import HttpServer
from rostra.agent.listener_tls import ListenerTls
from rostra.agent.offline.state import OFFLINE_AFTER_S, OfflineState
from rostra.agent.offline.state_file import Owner
from rostra.agent.own_address import AddressWatch
from rostra.agent.proxies.connections import serve_connection_commands
from rostra.agent.proxies.denied_connections import close_denied_connections
from rostra.agent.proxies.draining import Drainer
from rostra.agent.proxies.maintenance import enforce_maintenance
from rostra.agent.proxies.sidecars import Sidecars
from rostra.agent.proxies.site_trust_report import report_site_roots
from rostra.agent.proxies.supervisor import find_processes, left_running
from rostra.agent.proxies.trust_report import report_trust_bundles
from rostra.agent.proxycfg.leaf import Leaves
from rostra.agent.proxycfg.leaf_health import report_invalid_leaves
from rostra.agent.proxycfg.snapshots import ProxyConfigs
from rostra.agent.registration.anti_entropy import AntiEntropy
from rostra.agent.registration.anti_entropy import NodeIdentity as AboutNode
from rostra.agent.registration.local import LocalAgent
from rostra.agent.registration.refusals import report_refusals
from rostra.agent.registration.usage_report import UsageReport
from rostra.agent.reload import Reload
from rostra.agent.routes import all_routes
from rostra.agent.settings.table import GRPC_PORT
from rostra.agent.telemetry.loader import Telemetry
from rostra.agent.telemetry.proxy_metrics import serve_proxy_metrics
from rostra.agent.telemetry.statsd import push_to_statsd
from rostra.agent.views.dns_source import CatalogSource, dns_config
from rostra.agent.views.row_filters import mesh_rule
from rostra.dns.serve import DnsServer
from rostra.runtime import conditions, stored_sockets, systemd, tuning
from rostra.runtime import log as logging
from rostra.runtime.consul_version import CURRENT, node_meta
from rostra.runtime.loop_lag import LoopSteps
from rostra.runtime.metrics import Metrics
from rostra.runtime.tasks import Tasks
from rostra.runtime.tls.contexts import peer_key_hash
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.wall_clock import WallClock
from rostra.server.state.link import Links
from rostra.wire.address import host_port
from rostra.wire.errors import Conflict, NoLeader, RostraError
from rostra.wire.jitter import search_pause_s
from rostra.wire.methods.members import JOIN_FOUND, MEMBER_FORCE_LEAVE, MEMBER_LEAVE, MEMBER_RESTART
from rostra.wire.targets import Targets

log = logging.get("agent")

T = TypeVar("T")

#: How often a server agent asks its server process whether to query the join addresses again.
SEARCH_AGAIN_S = 5.0
#: Timeout for leaving. A server must first transfer leadership and be removed from the Raft configuration.
LEAVE_S = 20.0
#: Timeout for announcing a restart to the leader.
ANNOUNCE_S = 2.0
#: How long DNS queries that arrived during a restart wait for a server.
AWAITED_S = 3.0
#: Maximum number of remembered addresses from `rostra join`.
JOINED_MAX = 16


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
        self.config = config
        self._server_process = server_process
        self._request_stop = request_stop
        self._read = read
        self._hang_up = hang_up
        self._given_tokens = given_tokens
        self._process_id = os.urandom(8).hex()  # tells this agent from its clones
        self._sync: AntiEntropy | None = None
        self._offline: OfflineState | None = None
        self._fallback: ServerFallback | None = None  # only on a server
        self._joined: tuple[str, ...] = ()  # addresses from `rostra join` since startup
        self.status = 0  # the process's exit status, once it stops
        self._joining_since: float | None = None
        self._found: list[ServerHint] = []  # by the last search
        self._search_at = 0.0
        self._tasks = Tasks("agent")
        self._discovery = Discovery(self._tasks, config.retry_interval_s)
        self._wall = WallClock()
        self._auto_encrypt = (
            AutoEncrypt(config, self._wall)
            if config.auto_encrypt and server_process is None and not config.dev
            else None
        )
        self._stop_steps: list[tuple[str, Callable[[], Awaitable[object]]]] = []
        self._identity: NodeIdentity | None = None
        is_server = server_process is not None
        remembered = Path(config.data_dir) / FILE_NAME if config.data_dir and not is_server else None
        self._known = KnownServers(remembered, every_s=EVERY_AT_SERVER_S if is_server else EVERY_S)
        self._unreachable = logging.RateLimited(log, config.retry_interval_s)

    async def start(self) -> None:
        config = self.config
        metrics = Metrics()
        LoopSteps(metrics.histogram("loop.step")).start()
        node_id = await self._open_identity()
        if config.start_join:
            await self._join_now()
        link = self._link = self._build_link(node_id)
        is_server = self._server_process is not None
        if data_dir(config):
            await self._own_identity()
        agent, reload = self._agent(node_id, metrics)
        if data_dir(config):
            await agent.proxies.host_denies.load(Path(config.data_dir))
        await self._start_offline_state(agent)
        reload.parts.append(partial(self._follow, agent))
        http = self._build_http(agent, reload)
        if not config.dev:
            await self._open_join_port()
        self._connect_to_cluster(agent.tokens)
        self._tasks.start("learn the start index", agent.start_index.learn(link))
        local = agent.local
        sync = agent.sync
        assert sync is not None
        _use_check_tls(config)
        await local.start()
        self._stop_steps.append(("local state", local.stop))
        await reload.begin()
        await local.forget_orphans()
        http_url, own_url = await self._serve_http(http, reload)  # waiting requests must find the local services
        await sync.start()
        self._sync = sync
        self._stop_steps.append(("sync", sync.stop))
        self._report_usage(agent)
        self._tasks.supervise("report refused registrations", partial(report_refusals, sync))
        self._tasks.supervise("report host denies", partial(agent.proxies.host_denies.report, link))
        self._tasks.supervise("maintenance without servers", partial(enforce_maintenance, agent.proxies, sync))
        self._tasks.supervise("report held check changes", partial(sync.local.held_changes.report, sync.servers))
        if agent.offline is not None:
            self._tasks.supervise("offline state", agent.offline.run)
        dns = await self._serve_dns(agent, reload)
        dns_port = config.dns_port if dns is None else dns.port
        ads_ports = await self._serve_mesh(agent, reload, own_url)
        await self._serve_front(agent, reload, dns, ads_ports)
        handlers = Handlers(http_url or own_url, agent.tokens)
        agent.tokens.on_change.append(lambda: handlers.follow(agent.config))
        handlers.follow(config)
        self._stop_steps.append(("handlers", handlers.stop))
        reload.parts.append(handlers.follow)
        if is_server and not config.dev:
            self._tasks.supervise("tell the server process where to join", self._feed_join_addresses)
        if is_server:
            self._tasks.supervise("link with other datacenters", self._configured_links(agent).run)
        if self._auto_encrypt is not None:
            self._tasks.supervise("auto_encrypt", partial(self._auto_encrypt.keep, link, agent.results))
        if agent.offline is not None:
            self._stop_steps.append(("last write of the offline state", agent.offline.stop))
        self._tasks.supervise("reload at SIGHUP", partial(reload.at_each, self._hang_up))
        self._tasks.supervise("reload when files change", reload.when_files_change)
        self._tasks.supervise("push to statsd", partial(push_to_statsd, agent))
        self._tasks.supervise("tell systemd", systemd.run_watchdog)
        self._tasks.supervise("garbage collection", tuning.collect_periodically)
        self._tasks.supervise("leak collection", partial(tuning.collect_leaks, agent.results.size_in_rows))
        tuning.freeze_startup_objects()
        log.info("agent is running", node=config.node_name, http=http_url, dns=dns_port, server=is_server)

    # -- the parts ------------------------------------------------------------------------------------------------

    def _configured_links(self, agent: Agent) -> ConfiguredLinks:
        discovery = Discovery(self._tasks, self.config.retry_interval_wan_s)
        return ConfiguredLinks(self._link, agent.results, agent.tokens, lambda: self.config, discovery)

    def _build_link(self, node_id: str) -> ServerLink:
        config = self.config
        return ServerLink(
            addresses=self._addresses,
            context=self._context,
            about=lambda: {
                "name": config.node_name,
                "node_id": node_id,
                "role": "server" if self._server_process is not None else "client",
                "address": config.advertise_addr or config.bind_addr,
                "serf_port": config.join_port,
                "datacenter": config.datacenter,
                "version": __version__,
                "process": self._process_id,
                "is_new": not self._link.reconnects,
                "has_server_process": self._server_process is not None,
            },
            key_of=peer_key_hash,
            spawn=self._spawn,
            fleet=lambda: self._known.fleet,
        )

    def _local_agent(self, results: Results) -> LocalAgent:
        config = self.config
        return LocalAgent(
            node=config.node_name,
            is_server=self._server_process is not None,
            data_dir=Path(data_dir(config)) if data_dir(config) else None,
            bind_address=config.listen_address(),
            scripts=Scripts(
                remote=config.enable_script_checks,
                local=config.enable_local_script_checks,
            ),
            targets=Targets(config.check_targets),
            results=results,
            since_outage_s=self._link.since_outage_s,
            is_cut_off=lambda: not self._link.has_leader and self._link.without_leader_s() > OFFLINE_AFTER_S,
            has_acls=config.acl_enabled,
            sidecar_ports=(config.sidecar_min_port, config.sidecar_max_port),
            expose_ports=(config.expose_min_port, config.expose_max_port),
            socket_dirs=config.proxy_socket_dirs,
            drain_timeout_s=config.drain_timeout_s,
            inherits_address=config.consul_api == CURRENT,
            check_update_interval_s=config.check_update_interval_s,
            output_bytes_max=config.check_output_bytes_max,
            discard_output=config.discard_check_output,
            disable_flap_damping=config.disable_flap_damping,
        )

    def _agent(self, node_id: str, metrics: Metrics) -> tuple[Agent, Reload]:
        config = self.config
        link = self._link
        results = Results(link)
        self._tasks.supervise("wanted imports", WantedImports(results).run)
        local = self._local_agent(results)
        address = config.advertise_addr or config.bind_addr
        about = AboutNode(
            name=config.node_name,
            id=node_id,
            address=address,
            datacenter=config.datacenter,
            tagged_addresses=config.node_addresses,
            meta=node_meta(config.consul_api, config.node_meta),
        )
        tokens = self.tokens = Tokens(Path(config.data_dir) if keeps_tokens(config) else None, self._given_tokens)
        tokens.follow(config)
        sync = AntiEntropy(local, link, results, about, is_server=self._server_process is not None, tokens=tokens)
        link.on_connected.append(sync.trigger)
        token_watches = TokenWatches(link if config.acl_enabled else None)
        leaves = Leaves(link, results, datacenter=config.datacenter, wall=self._wall, watches=token_watches)
        leaves.registered = lambda: (service.row.name for service in local.services.values())
        proxies = ProxyConfigs(
            local,
            leaves,
            results,
            datacenter=config.datacenter,
            bind_address=config.listen_address(),
            default_allow=config.intentions_default_allow,
            counts_flows=config.ledger_mb > 0,
            tcp_engine=config.tcp_engine,
            replaces_forwarded=config.replace_forwarded_headers,
            mesh_rule=mesh_rule(config.consul_api),
            takes_hatches=config.proxy_escape_hatches,
            tokens=tokens,
        )
        offline = OfflineState(config, link, self._owner, sync, proxies) if data_dir(config) else None
        current_config = CurrentConfig(config)
        reload = Reload(local, current_config, self._read)
        authorize = authorize_recent = None
        if config.acl_enabled:
            authorizers = AgentAuthorizers(link, config.acl_down_policy, token_watches.store)
            authorize = with_recovery_token(authorizers, config.node_name, lambda: tokens.recovery)
            authorize_recent = with_recovery_token(authorizers.recent, config.node_name, lambda: tokens.recovery)
        envoys = Envoys(local, proxies, lambda: current_config.config, authorize)
        local.gateway_listeners = partial(gateway_listeners, envoys)
        agent = Agent(
            servers=link,
            results=results,
            datacenters=Datacenters(link, results, offline.dns if offline else None),
            offline=offline,
            metrics=metrics,
            node_name=config.node_name,
            node_id=node_id,
            datacenter=config.datacenter,
            current_config=current_config,
            local=local,
            leaves=leaves,
            proxies=proxies,
            envoys=envoys,
            flows=FlowCollector(link, envoys),
            sync=sync,
            server_process=self._server_process,
            tokens=tokens,
            token_watches=token_watches,
            join=self._join_at,
            leave=lambda: self._shielded("leave", self._leave(sync)),
            force_leave=lambda node, prune, caller: link.call(
                MEMBER_FORCE_LEAVE, {"name": node, "prune": prune}, caller=caller
            ),
            reload=lambda: self._shielded("reload", reload()),
            authorize=authorize,
            authorize_recent=authorize_recent,
            without_leader_s=link.without_leader_s,
        )
        self._gauges(metrics, link, results, sync, leaves, agent.envoys)
        return agent, reload

    async def _start_offline_state(self, agent: Agent) -> None:
        offline = self._offline = agent.offline
        if offline is None:
            return
        self._stop_steps.append(("offline state", offline.close))
        await offline.start()
        offline.measure(agent.metrics)
        self._link.on_refused.append(offline.refused)
        self._link.lag.saw(offline.highest_index)
        self._link.restored_index = offline.restored_index
        self._link.is_known_outage = lambda: offline.outage.is_known
        offline.peers = lambda: [f"{one.host}:{one.port}" for one in self._known.remembered()]
        if offline.dns is None:
            return
        offline.dns.datacenters = agent.datacenters
        if offline.dns.has_record(Links()):
            agent.datacenters.watch()

    def _owner(self) -> Owner:
        identity = self._identity
        assert identity is not None
        node = f"{self.config.datacenter} {identity.node_id} {identity.key_hash}"
        return Owner(node, tuple(identity.cluster_cas))

    def _build_http(self, agent: Agent, reload: Reload) -> HttpServer:
        http = HttpServer(agent, routes=all_routes())
        reload.parts.append(http.follow)
        # Stopped after HTTP and before the server process, so that no task looks for a process that is exiting.
        self._stop_steps.append(("background tasks", lambda: self._tasks.stop(0.5)))
        self._stop_steps.append(("http", lambda: http.close(0.3)))
        return http

    async def _serve_http(self, http: HttpServer, reload: Reload) -> tuple[str, str]:
        """Start the HTTP listeners. Return two URLs of the HTTP API.

        The first is the ordinary URL. The second is for clients that send the agent's own tokens: it names the Unix
        socket in the data directory if there is one, and otherwise equals the first.
        """
        url = await self._listen_http(http)
        own = await self._listen_local_socket(http) or url
        if self.config.https_port >= 0:
            await self._listen_https(http, reload)
        return url, own

    async def _serve_mesh(self, agent: Agent, reload: Reload, own_url: str) -> AdsPorts:
        config = self.config
        envoys = agent.envoys
        agent.flows.start()
        self._stop_steps.append(("telemetry", Telemetry(agent, self._link).stop))
        envoys.start()
        running = left_running(data_dir(config))
        envoys.resume(running.handovers, running.envoys)
        await agent.proxies.start()
        ports = AdsPorts(envoys)
        self._stop_steps.append(("token watches", agent.token_watches.stop))
        self._stop_steps += [("proxy snapshots", agent.proxies.stop), ("leaves", agent.leaves.stop)]
        self._stop_steps += [("envoys", envoys.stop), ("flows", agent.flows.stop), ("ads", ports.stop)]
        await self._listen_grpc(ports, reload)
        self._tasks.supervise("denied connections of Envoy", partial(close_denied_connections, envoys))
        self._tasks.supervise("draining proxies", Drainer(envoys).run)
        self._tasks.start("try Envoy", envoys.try_program())
        self._tasks.supervise("problems of Envoy", partial(report_problems, envoys))
        self._tasks.supervise("refusing sidecars", partial(report_refusing_sidecars, envoys))
        self._tasks.supervise("limits of Envoy", partial(watch_limits, envoys))
        self._tasks.supervise("validity of leaves", partial(report_invalid_leaves, envoys.configs))
        self._tasks.supervise("key sets of Envoy", partial(watch_key_sets, envoys))
        self._tasks.supervise("canary stats of Envoy", partial(report_canary_stats, envoys, agent))
        self._tasks.supervise("pages of the proxies", partial(serve_proxy_metrics, envoys))
        self._tasks.supervise("bundles of the mesh", lambda: report_trust_bundles(agent))
        self._tasks.supervise("roots of linked sites", lambda: report_site_roots(agent))
        self._tasks.supervise("orders about connections", partial(serve_connection_commands, agent))
        processes = find_processes(data_dir(config))
        is_shared = bool(config.proxy_shared)
        sidecars = Sidecars(agent.local, processes, own_url, config.log_level, agent.tokens, is_shared, envoys)
        sidecars.start()
        self._stop_steps.append(("sidecars", sidecars.stop))
        reload.parts += [sidecars.follow, lambda config: envoys.changed()]
        return ports

    async def _listen_ads(self, ports: AdsPorts, reload: Reload, name: str, host: str, port: int) -> None:
        ports.listen(host, port, await self._tls(reload, GRPC) if name == "grpc_tls" else None)

    async def _listen_grpc(self, ports: AdsPorts, reload: Reload) -> None:
        config = self.config
        for name, hosts, port in (
            ("grpc", config.grpc_addrs, config.grpc_port),
            ("grpc_tls", config.grpc_tls_addrs, config.grpc_tls_port),
        ):
            for host in hosts if port >= 0 else ():
                try:
                    await self._listen_ads(ports, reload, name, host, port)
                except OSError as e:
                    why = f"{host}:{port}: {_listen_error(e, f'ports.{name}', f'addresses.{name}')}"
                    if not (config.dev and port == GRPC_PORT):  # the default port is optional with -dev
                        raise Conflict(f"cannot listen for gRPC on {why}") from None
                    log.info("the xDS port for manually started Envoys is not available", reason=why)
            await self._add_ipv4(name, partial(self._listen_ads, ports, reload, name, port=port))

    async def _add_ipv4(self, name: str, listen: Callable[[str], Awaitable[object]]) -> None:
        """Listen on 0.0.0.0 if the `::` in `addresses.NAME` implies it.

        A failure is only reported, because earlier releases started while another program had the IPv4 port.
        """
        if f"{name}_addrs" not in self.config.implied_ipv4:
            return
        try:
            await listen("0.0.0.0")
        except (OSError, Conflict) as e:
            remedy = f'Free the port, or list IPv4 addresses beside "::" in addresses.{name}. Then restart the agent.'
            conditions.report(f"addresses.{name} on IPv4", f'"::" serves only IPv6: {e}', remedy)

    def _report_usage(self, agent: Agent) -> None:
        config = self.config
        if problem := short_timeout(config.server, config.reconnect_timeout_s, config.advertise_reconnect_timeout_s):
            conditions.record("reconnect timeout", problem, SHORT_TIMEOUT_REMEDY)
        usage = UsageReport(self._link, agent.local, agent.tokens, lambda: agent.config, agent.creating_token)
        self._link.on_connected.append(usage.repeat)
        self._tasks.supervise("report tokens in use", usage.keep)

    def _connect_to_cluster(self, tokens: Tokens) -> None:
        link = self._link
        if (server_process := self._server_process) is not None:
            server_process.is_connected = lambda: link.connected and not link.uses_fallback
            self._fallback = ServerFallback(link, lambda: server_process.socket_path, self._other_servers)
            self._tasks.supervise("server process", server_process.live)
            self._tasks.supervise("return to this host's server", self._fallback.keep_returning)
        self._tasks.supervise("session with a server", link.run)
        link.on_connected.append(self._connected)
        self._tasks.supervise("follow the servers", partial(self._known.keep, link))
        if not self.config.disable_coordinates:
            self._tasks.supervise(
                "place among the nodes", CoordinateUpdater(self.config.node_name, link, self._known, tokens).keep
            )
        if self._server_process is None:
            self._tasks.supervise("go to replicas", partial(go_to_replicas, link, self._known, self.config.node_name))
            assert self._identity is not None
            certificate = Certificate(self._identity, link, wall=self._wall, prove=link.prove)
            link.on_connected.append(certificate.kick)
            link.on_refused.append(certificate.refused)
            self._tasks.supervise("node certificate", certificate.keep)
            self._tasks.supervise("cluster CA", certificate.follow_trust)

    @staticmethod
    def _dns_source(agent: Agent) -> CatalogSource:
        """Return the catalog source for DNS. It uses the agent's DNS token, because DNS queries carry none."""
        token = agent.tokens.dns
        seldom = logging.RateLimited(log, 60.0)
        source = source_for(agent, token)
        source.on_refusal(lambda e: seldom.warn("DNS answers SERVFAIL", error=agent.tokens.named(e, token).message))
        return source

    async def _serve_dns(self, agent: Agent, reload: Reload) -> DnsServer | None:
        """Start the DNS server, if enabled."""
        config = self.config
        if config.dns_port < 0:
            return None
        tokens = agent.tokens
        source = self._dns_source(agent)
        token = tokens.dns
        translates = config.translate_wan_addrs
        hosts = config.dns_addrs or config.client_addrs
        count = agent.metrics.count
        explain = partial(in_lines, agent)
        dns = DnsServer(dns_config(config), source, hosts=hosts, port=config.dns_port, count=count, explain=explain)
        dns.measure(agent.metrics)

        def follow_fleet() -> None:
            if self._known:
                source.expect(self._known.fleet)

        def follow_source() -> None:
            nonlocal source, token, translates
            if (tokens.dns, agent.config.translate_wan_addrs) != (token, translates):
                before = source
                source = self._dns_source(agent)
                token = tokens.dns
                translates = agent.config.translate_wan_addrs
                dns.resolver.ask(source)
                before.close()
                follow_fleet()

        follow_fleet()
        self._known.on_learnt.append(follow_fleet)
        tokens.on_change.append(follow_source)
        if stored_sockets.IS_AWAITED:
            await source.ready(AWAITED_S)
        if agent.offline and agent.offline.dns and agent.offline.dns.file.records:
            dns.resolver.expect_names(AWAITED_S)
        await dns.start()
        self._stop_steps.append(("dns", dns.stop))
        await self._add_ipv4("dns", lambda host: dns.listen([host], dns.port))
        reload.parts.append(lambda config: dns.follow(dns_config(config)))
        reload.parts.append(lambda config: follow_source())
        return dns

    async def _serve_front(self, agent: Agent, reload: Reload, dns: DnsServer | None, ads: AdsPorts) -> None:
        """Continue this host's part in a live migration from Consul, if it has one."""
        front = FrontLoader(agent, dns, partial(self._tls, reload, HTTPS), partial(self._listen_ads, ads, reload))
        await front.start()
        agent.front.step = lambda name, given: self._shielded("migration step", front.step(name, given))
        reload.parts.append(front.follow)
        self._stop_steps.append(("front", front.stop))

    def _follow(self, agent: Agent, config: Config) -> None:
        """Apply a reloaded configuration to tokens, checks, node metadata and logging."""
        before, self.config = self.config, config
        agent.tokens.follow(config)
        _use_check_tls(config)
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
        sync.trigger()
        if (before.log_level, before.log_json) != (config.log_level, config.log_json):
            logging.configure(config.log_level, as_json=config.log_json)
            if self._server_process is not None:
                self._tasks.start(
                    "log level of the server process",
                    self._server_process.log_as(config.log_level, config.log_json, self._link),
                )

    async def stop(self) -> None:
        for name, end in reversed(self._stop_steps):
            try:
                await end()
            except Exception as e:  # one part's failure must not keep the others alive
                log.err("part did not stop cleanly", part=name, exc_info=e)
        await self._tasks.stop(0.5)

    def _spawn(self, coro: Coroutine[object, object, T]) -> asyncio.Task[T]:
        return self._tasks.start(getattr(coro, "__qualname__", "task"), coro)

    # -- who and where ----------------------------------------------------------------------------------------

    async def _open_identity(self) -> str:
        """Return the node ID.

        A client agent loads its identity (node ID and key) here. A server agent waits for its server process, takes the
        ID from that process, and loads the key later.
        """
        if self._server_process is not None:
            await self._server_process.ready()
            self._stop_steps.append(("server process", self._server_process.stop))
            return self._server_process.node_id
        return (await self._own_identity()).node_id

    async def _own_identity(self) -> NodeIdentity:
        if self._identity is None:
            self._identity = await asyncio.to_thread(self._read_identity)
        return self._identity

    def _read_identity(self) -> NodeIdentity:
        config = self.config
        node_id = config.node_id if self._server_process is None else ""  # the server process owns a server's node ID
        directory = config.data_dir
        if config.dev:
            temporary = TemporaryDirectory(prefix="rostra-")
            self._stop_steps.append(("identity", partial(asyncio.to_thread, temporary.cleanup)))
            directory = temporary.name
        return NodeIdentity.open(Path(directory), config.node_name, secrets(config), node_id=node_id)

    def _context(self) -> ssl.SSLContext:
        assert self._identity is not None
        return self._identity.client_context()

    async def _addresses(self, has_failed: bool) -> list[ServerAddress]:
        if self._fallback is not None:
            return self._fallback.addresses()
        known = in_order(self._known.remembered(), self.config.node_name)
        pause_s = search_pause_s(self._known.fleet) * random.uniform(0.5, 1.5)  # noqa: S311
        if known and not has_failed:
            self._discovery.begin_search(self._known.fleet)
            self._found = []
            self._search_at = time.monotonic() + pause_s
        elif time.monotonic() >= self._search_at:
            self._found = await self._search()
            self._search_at = time.monotonic() + pause_s
            self._count_attempts(bool(self._found or known))
        # Servers with known keys come first: what other nodes report about new servers is unverified.
        seen = {(k.host, k.port, key) for k in known for key in (k.key_hash, "")}
        addresses = [ServerAddress(host=s.host, port=s.port, key_hash=s.key_hash) for s in self._found]
        return known + [a for a in addresses if (a.host, a.port, a.key_hash) not in seen]

    def _other_servers(self) -> list[ServerAddress]:
        if self.config.dev or self._identity is None:
            return []
        own_key = self._identity.key_hash
        return [server for server in in_order(self._known.now, self.config.node_name) if server.key_hash != own_key]

    async def _search(self) -> list[ServerHint]:
        config = self.config
        identity = await self._own_identity()
        joins = [*config.retry_join, *config.start_join, *self._joined]
        joins += await self._discovery.addresses(config.join_sources)
        return await discover(joins, identity, port=config.join_port, on_failure=self._not_joined)

    def _count_attempts(self, joined: bool) -> None:
        """Stop the agent after `retry_max` failed attempts to join. Each retry interval counts as one attempt."""
        config = self.config
        now = time.monotonic()
        if joined or not config.retry_max:
            self._joining_since = None
        elif self._joining_since is None:
            self._joining_since = now
        elif now - self._joining_since >= config.retry_max * config.retry_interval_s:
            log.err("cannot join any server; giving up", attempts=config.retry_max, change="-retry-max")
            self.status = 1
            self._request_stop()

    async def _join_now(self) -> None:
        """Contact the `-join` addresses once. If none responds, raise NoLeader with each address's error."""
        answered: list[str] = []
        reasons: list[str] = []
        await discover(
            self.config.start_join,
            await self._own_identity(),
            port=self.config.join_port,
            on_agent=lambda address, info: answered.append(address),
            on_failure=lambda address, reason: reasons.append(f"{address}: {reason}"),
        )
        if not answered:
            raise NoLeader(f"cannot join: {'; '.join(reasons)} (-retry-join would keep trying)")

    def _not_joined(self, address: str, reason: str) -> None:
        self._unreachable.warn("cannot join; retrying", key=address, address=address, reason=reason)

    def _connected(self) -> None:
        self._tasks.start("learn the servers", self._known.learn(self._link))

    async def _open_join_port(self) -> None:
        """Listen on the join port (8301 by default) for joining nodes and for liveness probes.

        Raises Conflict if the port cannot be opened. The agent must not run without the port, because a node that
        cannot be probed would be declared failed.
        """
        config = self.config
        identity = await self._own_identity()
        is_server = self._server_process is not None
        if is_server:
            self._tasks.supervise("node certificate", partial(follow_server_certificate, identity, self._wall))
            self._tasks.supervise("cluster CA", partial(follow_server_trust, identity, self._link))
        info = AgentInfo(
            node_id=identity.node_id,
            name=config.node_name,
            role="server" if is_server else "client",
            datacenter=config.datacenter,
            version=__version__,
            rpc_address=(config.advertise_addr or config.bind_addr) if is_server else "",
            rpc_port=config.server_port if is_server else 0,
            key_hash=identity.key_hash,
            process=self._process_id,
        )
        listener = JoinListener(
            identity,
            lambda: info,
            lambda: [ServerHint(s.host, s.port, s.key_hash) for s in self._known.now],
            networks=config.node_networks,
        )
        host = config.listen_address(config.join_addr)
        flag = "serf_lan" if config.join_addr else "-bind"
        try:
            await listener.start(host, config.join_port)
        except OSError as e:
            raise Conflict(
                f"cannot listen for joins and probes on {host}:{config.join_port}: "
                f"{_listen_error(e, '-serf-lan-port or ports.serf_lan', flag)}"
            ) from None
        self._stop_steps.append(("join port", listener.stop))
        self._tasks.supervise("probe for the leader", partial(serve_indirect_probes, self._link, identity))

    async def _join_at(self, address: str) -> None:
        """Ask the agent at `address` for servers, and add it to the join addresses. Raises Conflict, NoLeader."""
        if self.config.dev:
            raise Conflict("a development server cannot join others: start the agent without -dev")
        reasons: list[str] = []
        found = await discover(
            [address],
            await self._own_identity(),
            port=self.config.join_port,
            on_failure=lambda address, reason: reasons.append(reason),
        )
        if reasons:
            raise NoLeader("; ".join(reasons))
        own = {server.key_hash for server in self._known.now}
        if found and own and self._link.connected and own.isdisjoint(server.key_hash for server in found):
            raise Conflict("it belongs to another cluster: this agent must leave its own first (rostra leave)")
        self._search_at = 0.0
        if address not in self._joined:
            self._joined = (*self._joined, address)[-JOINED_MAX:]

    async def _leave(self, sync: AntiEntropy) -> None:
        """Leave the cluster and stop the agent. If the servers refuse, raise their error and keep running."""
        await sync.writing.acquire()  # or anti-entropy would register the node again
        try:
            await self._link.call(MEMBER_LEAVE, {}, timeout_s=LEAVE_S)
        except BaseException:
            sync.writing.release()
            raise
        if self.config.leave_drain_s:
            log.info("left the cluster; draining requests", seconds=self.config.leave_drain_s)
            await asyncio.sleep(self.config.leave_drain_s)
        if self._offline is not None:
            self._offline.discard()
        log.info("left the cluster; exiting")
        self._request_stop()

    def leaves_at(self, signals: set[int]) -> bool:
        """Return whether the node leaves the cluster when these signals stop it."""
        is_asked = (signal.SIGTERM in signals and self.config.leave_on_terminate) or (
            signal.SIGINT in signals and not self.config.skip_leave_on_interrupt
        )
        return is_asked and not self.config.dev and self._sync is not None

    async def leave_at_the_end(self) -> None:
        """Leave the cluster at termination. Log a failure instead of raising it."""
        assert self._sync is not None
        try:
            await self._leave(self._sync)
        except RostraError as e:
            log.warn("stopping without having left the cluster", reason=e.message)

    async def announce_restart(self) -> None:
        """Ask the leader not to declare this node failed while it restarts, and keep its ports open meanwhile."""
        if self._sync is None:
            return
        try:
            await self._link.call(MEMBER_RESTART, {}, timeout_s=ANNOUNCE_S)
        except RostraError as e:
            log.warn(
                "cannot announce this restart to the servers: the node fails if the restart is slow", reason=e.message
            )
            stored_sockets.store(stored_sockets.UNANNOUNCED_S)
        else:
            stored_sockets.store(stored_sockets.ANNOUNCED_S)

    def watch_address(self, watch: AddressWatch) -> None:
        """Stop the agent when its host has a new address, and fail the node while it has none."""
        self._tasks.supervise("watch this host's address", partial(watch.run, self._request_stop, self._link.suspend))

    async def announce_move(self) -> None:
        """Ask the leader not to declare this node failed while it restarts with its new address."""
        if self._link.connected:
            with contextlib.suppress(RostraError):
                await self._link.call(MEMBER_RESTART, {}, timeout_s=ANNOUNCE_S)

    async def _shielded(self, name: str, work: Coroutine[object, object, T]) -> T:
        """Run `work` to completion even if the requesting client disconnects. Return its result or raise its error."""

        async def told() -> T | RostraError:
            try:
                return await work
            except RostraError as e:
                return e

        outcome: T | RostraError = await asyncio.shield(self._tasks.start(name, told()))
        if isinstance(outcome, RostraError):
            raise outcome
        return outcome

    async def _feed_join_addresses(self) -> None:
        found: list[ServerHint] = []
        while True:
            is_searching = True
            with contextlib.suppress(RostraError):  # the server process may be down
                is_searching = await self._link.call(JOIN_FOUND, {"addresses": [str(s) for s in found]}) is True
            # All servers may have moved since they were configured. While the server process misses one, resolve the
            # names and query all addresses again.
            found = await self._search() if is_searching else []
            if not self._known:
                await self._known.learn(self._link)
            await asyncio.sleep(min(SEARCH_AGAIN_S if self._known else 1.0, self.config.retry_interval_s))

    async def _listen_http(self, http: HttpServer) -> str:
        """Listen on every HTTP address. Return the URL at which local proxies reach the API."""
        config = self.config
        own = ""
        for host in config.http_addrs or config.client_addrs:
            try:
                if host.startswith("unix://"):
                    owner = (config.unix_user, config.unix_group)
                    await http.listen_unix(host.removeprefix("unix://"), mode=int(config.unix_mode, 8), owner=owner)
                    own = own or host
                elif config.http_port >= 0:
                    bound, port = await http.listen_tcp(host, config.http_port)
                    reach = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(bound, bound)
                    own = own or f"http://{host_port(reach, port)}"
            except OSError as e:
                place = host if host.startswith("unix://") else f"{host}:{config.http_port}"
                flags = (
                    ("addresses.http", "addresses.http") if host == place else ("-http-port or ports.http", "-client")
                )
                raise Conflict(f"cannot listen for HTTP on {place}: {_listen_error(e, *flags)}") from None
        await self._add_ipv4("http", partial(http.listen_tcp, port=config.http_port))
        return own

    async def _listen_local_socket(self, http: HttpServer) -> str:
        """Serve the HTTP API on a Unix socket in the data directory. Return its URL, or "" if that is not possible.

        Clients can safely send tokens to this socket. The TCP port is less safe: while the agent is down, any local
        user could listen on the port and collect tokens.
        """
        directory = data_dir(self.config)
        if not directory:
            return ""
        path = api_socket(directory)
        try:
            await http.listen_unix(str(path), mode=0o600)
        except OSError as e:  # the path may be too long for a socket
            log.warn(
                "cannot open the local socket; proxies and plays must use the HTTP port", socket=str(path), error=str(e)
            )
            return ""
        return f"unix://{path}"

    async def _tls(self, reload: Reload, listener: Listener) -> ssl.SSLContext:
        identity = None if self.config.dev else await self._own_identity()
        tls = ListenerTls(listener, self.config, identity, self._auto_encrypt)
        reload.parts.append(tls.follow)
        return tls.context

    async def _listen_https(self, http: HttpServer, reload: Reload) -> None:
        config = self.config
        context = await self._tls(reload, HTTPS)
        listen = partial(http.listen_tcp, port=config.https_port, tls=context, handshake_s=config.https_handshake_s)
        for host in config.https_addrs:
            try:
                await listen(host)
            except OSError as e:
                why = _listen_error(e, "-https-port or ports.https", "addresses.https")
                raise Conflict(f"cannot listen for HTTPS on {host}:{config.https_port}: {why}") from None
        await self._add_ipv4("https", listen)

    def _gauges(self, metrics: Metrics, link: ServerLink, *parts: Results | AntiEntropy | Leaves | Envoys) -> None:
        for part in (link, *parts):
            part.measure(metrics)
        if (server_process := self._server_process) is not None:
            metrics.gauge("core.up", lambda: int(server_process.is_running))
        for name in ("runtime.rss_bytes", "runtime.alloc_bytes", "runtime.sys_bytes"):  # the last two are Consul's
            metrics.gauge(name, tuning.resident_bytes)
        metrics.gauge("runtime.heap_objects", sys.getallocatedblocks)
        metrics.gauge("runtime.tasks", lambda: len(asyncio.all_tasks()))
        metrics.gauge("agent.tls.cert.expiry", self._certificate_ends_in_s)
        metrics.gauge("version", 1, {"version": __version__})

    def _certificate_ends_in_s(self) -> float | None:
        """Return the seconds until the node certificate expires, or None if there is none."""
        if self._identity is None:
            return None
        return self._identity.expires_at - self._wall.now()


def _use_check_tls(config: Config) -> None:
    use_agent_tls(AgentTls(config.check_anchors, config.check_certificate.reveal()))


def _listen_error(error: OSError, port_flag: str, address_flag: str) -> str:
    """Return why an address cannot be listened on, and the setting that changes it."""
    reason = os.strerror(error.errno) if error.errno and error.errno > 0 else str(error)
    is_of_address = error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
    return f"{reason}; change it with {address_flag if is_of_address else port_flag}"
