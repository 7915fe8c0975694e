"""Starts an agent's part of the mesh: proxy snapshots, the xDS ports, Envoy and the sidecars."""

from functools import partial

from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.cluster.membership.node_settings import data_dir
from rostra.agent.config.tls import GRPC
from rostra.agent.context import Agent
from rostra.agent.process.reload import Reload
from rostra.agent.proxies.envoy.ads_ports import AdsPorts
from rostra.agent.proxies.envoy.monitoring.builtin_liveness import report_unresponsive_proxies
from rostra.agent.proxies.envoy.monitoring.canary_stats import report_canary_stats
from rostra.agent.proxies.envoy.monitoring.health import report_problems
from rostra.agent.proxies.envoy.monitoring.limit_stats import watch_limits
from rostra.agent.proxies.envoy.monitoring.listener_problems import report_port_conflicts, report_probe_errors
from rostra.agent.proxies.envoy.monitoring.sidecar_health import report_invalid_leaves, report_refusing_sidecars
from rostra.agent.proxies.supervision.connections import serve_connection_commands
from rostra.agent.proxies.supervision.denied_connections import close_denied_connections
from rostra.agent.proxies.supervision.draining import Drainer
from rostra.agent.proxies.supervision.sidecars import Sidecars
from rostra.agent.proxies.supervision.supervisor import find_processes, left_running
from rostra.agent.proxies.supervision.trust_report import report_site_roots, report_trust_bundles
from rostra.agent.proxies.supervision.unconfigured_envoys import DenyPatcher
from rostra.agent.registration.leader_report import LeaderReport
from rostra.agent.settings.table import GRPC_PORT
from rostra.agent.telemetry.loader import Telemetry
from rostra.agent.telemetry.proxy_metrics import serve_proxy_metrics
from rostra.agent.wiring.lifetime import Lifetime
from rostra.agent.wiring.listening import add_ipv4, listen_error, tls_context
from rostra.agent.wiring.own_node import OwnNode
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.observability import log as logging
from rostra.wire.errors import Conflict
from rostra.wire.methods.mesh import REFUSED_TRAFFIC_REPORT

log = logging.get("agent")


async def serve_mesh(
    node: OwnNode, lifetime: Lifetime, link: ServerLink, agent: Agent, reload: Reload, own_url: str
) -> AdsPorts:
    """Start the mesh. The sidecars reach the HTTP API at `own_url`."""
    config = node.config
    envoys = agent.envoys
    agent.flows.start()
    lifetime.stop_steps.append(("telemetry", Telemetry(agent, link).stop))
    envoys.start()
    running = left_running(data_dir(config))
    envoys.resume(running.handovers, running.envoys)
    await agent.proxies.start()
    ports = AdsPorts(envoys)
    lifetime.stop_steps.append(("token watches", agent.token_watches.stop))
    lifetime.stop_steps += [("proxy snapshots", agent.proxies.stop), ("leaves", agent.leaves.stop)]
    lifetime.stop_steps += [("envoys", envoys.stop), ("flows", agent.flows.stop), ("ads", ports.stop)]
    await _listen_grpc(node, ports, reload)
    _start_tasks(lifetime.tasks, agent)
    processes = find_processes(data_dir(config))
    is_shared = bool(config.proxy_shared)
    sidecars = Sidecars(envoys, processes, own_url, config.log_level, is_shared)
    sidecars.start()
    lifetime.stop_steps.append(("sidecars", sidecars.stop))
    reload.parts += [lambda config: sidecars.set_log_level(config.log_level), lambda config: envoys.changed()]
    return ports


async def listen_ads(node: OwnNode, ports: AdsPorts, reload: Reload, name: str, host: str, port: int) -> None:
    ports.listen(host, port, await tls_context(node, reload, GRPC) if name == "grpc_tls" else None)


async def _listen_grpc(node: OwnNode, ports: AdsPorts, reload: Reload) -> None:
    config = node.config
    for name, hosts, port in (
        ("grpc", config.grpc_addrs, config.grpc_port),
        ("grpc_tls", config.grpc_tls_addrs, config.grpc_tls_port),
    ):
        for host in hosts if port >= 0 else ():
            try:
                await listen_ads(node, ports, reload, name, host, port)
            except OSError as e:
                why = f"{host}:{port}: {listen_error(e, f'ports.{name}', f'addresses.{name}')}"
                if not (config.dev and port == GRPC_PORT):  # the default port is optional with -dev
                    raise Conflict(f"cannot listen for gRPC on {why}") from None
                log.info("the xDS port for manually started Envoys is not available", reason=why)
        await add_ipv4(node.config, name, partial(listen_ads, node, ports, reload, name, port=port))


def _start_tasks(tasks: Tasks, agent: Agent) -> None:
    envoys = agent.envoys
    tasks.supervise("denied connections of Envoy", partial(close_denied_connections, envoys))
    tasks.supervise("host denies in unconfigured Envoys", DenyPatcher(envoys).run)
    tasks.supervise("draining proxies", Drainer(envoys).run)
    tasks.start("try Envoy", envoys.try_program())
    report = LeaderReport(REFUSED_TRAFFIC_REPORT)
    tasks.supervise("problems of Envoy", partial(report_problems, envoys, report))
    tasks.supervise("report problems of proxies", lambda: report.keep_sending(agent.servers))
    tasks.supervise("refusing sidecars", partial(report_refusing_sidecars, envoys))
    tasks.supervise("unresponsive proxies", partial(report_unresponsive_proxies, envoys))
    tasks.supervise("port conflicts", partial(report_port_conflicts, envoys))
    tasks.supervise("errors of application probes", partial(report_probe_errors, envoys))
    tasks.supervise("limits of Envoy", partial(watch_limits, envoys))
    tasks.supervise("validity of leaves", partial(report_invalid_leaves, envoys.configs))
    tasks.supervise("canary stats of Envoy", partial(report_canary_stats, envoys, agent))
    tasks.supervise("pages of the proxies", partial(serve_proxy_metrics, envoys))
    tasks.supervise("bundles of the mesh", lambda: report_trust_bundles(agent))
    tasks.supervise("roots of linked sites", lambda: report_site_roots(agent))
    tasks.supervise("orders about connections", partial(serve_connection_commands, agent))
