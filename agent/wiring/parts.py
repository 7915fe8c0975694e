"""Builds `Agent`, through which routes and tasks reach the parts of an agent."""

from collections.abc import Callable
from functools import partial
from pathlib import Path

from rostra.agent.cluster.access.token_watches import TokenWatches
from rostra.agent.cluster.access.tokens import Tokens
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.cluster.membership.node_settings import data_dir, keeps_tokens
from rostra.agent.cluster.sites.datacenters import Datacenters
from rostra.agent.cluster.sites.wanted_imports import WantedImports
from rostra.agent.config import Config
from rostra.agent.config.access import policy_of
from rostra.agent.context import Agent, CurrentConfig
from rostra.agent.definitions.definition import Scripts
from rostra.agent.offline.state import OfflineState
from rostra.agent.process.reload import Reload
from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.envoy.monitoring.health import gateway_listeners
from rostra.agent.proxies.flows.collector import FlowCollector
from rostra.agent.proxies.snapshots.leaf import Leaves
from rostra.agent.proxies.snapshots.proxy_configs import ProxyConfigs
from rostra.agent.registration.anti_entropy import AntiEntropy
from rostra.agent.registration.local import LocalAgent
from rostra.agent.registration.sync_plan import NodeIdentity as AboutNode
from rostra.agent.views.row_filters import mesh_rule
from rostra.agent.wiring.access import AccessControl
from rostra.agent.wiring.departure import Departure
from rostra.agent.wiring.lifetime import Lifetime
from rostra.agent.wiring.migration_loader import follow_attachment
from rostra.agent.wiring.offline import state_owner
from rostra.agent.wiring.own_node import OwnNode
from rostra.agent.wiring.server_search import ServerSearch
from rostra.runtime.consul_version import CURRENT, node_meta
from rostra.runtime.network.targets import Targets
from rostra.runtime.observability.metrics import Metrics
from rostra.wire.methods.members import MEMBER_FORCE_LEAVE


def build_agent(
    node: OwnNode,
    lifetime: Lifetime,
    link: ServerLink,
    search: ServerSearch,
    departure: Departure,
    *,
    node_id: str,
    metrics: Metrics,
    read: Callable[[Config], Config],
    given_tokens: dict[str, str] | None,
) -> tuple[Agent, Reload]:
    """Return the parts, and the object that reloads their configuration by calling `read`."""
    config = node.config
    results = Results(link)
    lifetime.tasks.supervise("wanted imports", WantedImports(results).run)
    local = _local_agent(node, link, results)
    tokens = Tokens(Path(config.data_dir) if keeps_tokens(config) else None, given_tokens)
    tokens.follow(config)
    follow_attachment(config, tokens)
    sync = AntiEntropy(local, link, results, _about_node(config, node_id), is_server=node.is_server, tokens=tokens)
    sync.writes_intervals = config.consul_api == CURRENT
    link.on_connected.append(sync.trigger)
    token_watches = TokenWatches(denies_by_default=policy_of(config).denies_requests)
    leaves = Leaves(link, results, datacenter=config.datacenter, wall=node.wall, watches=token_watches)
    leaves.registered = lambda: (service.row.name for service in local.services.values())
    proxies = _proxy_configs(config, local, leaves, results, tokens)
    owner = partial(state_owner, node)
    offline = OfflineState(config, link.contact, owner, sync, proxies) if data_dir(config) else None
    current_config = CurrentConfig(config)
    reload = Reload(local, current_config, read)
    envoys = Envoys(local, proxies, lambda: current_config.config)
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
        server_process=node.server_process,
        tokens=tokens,
        token_watches=token_watches,
        join=partial(search.join_at, link),
        leave=lambda: lifetime.shielded("leave", departure.leave(sync)),
        force_leave=lambda node, prune, caller: link.call(
            MEMBER_FORCE_LEAVE, {"name": node, "prune": prune}, caller=caller
        ),
        reload=lambda: lifetime.shielded("reload", reload()),
        sick_server=link.sick_server,
        contact=link.contact,
    )
    access = AccessControl(agent, reload, lifetime.tasks)
    link.on_connected.insert(0, lambda: access.connected(link.server_hello))
    return agent, reload


def _local_agent(node: OwnNode, link: ServerLink, results: Results) -> LocalAgent:
    config = node.config
    return LocalAgent(
        node=config.node_name,
        is_server=node.is_server,
        data_dir=Path(data_dir(config)) if data_dir(config) else None,
        bind_address=config.listen_address(),
        scripts=Scripts(
            remote=config.enable_script_checks,
            local=config.enable_local_script_checks,
        ),
        targets=Targets(config.check_targets),
        results=results,
        contact=link.contact,
        sidecar_ports=(config.sidecar_min_port, config.sidecar_max_port),
        expose_ports=(config.expose_min_port, config.expose_max_port),
        socket_dirs=config.proxy_socket_dirs,
        hold=config.hold,
        drain_timeout_s=config.drain_timeout_s,
        inherits_address=config.consul_api == CURRENT,
        check_update_interval_s=config.check_update_interval_s,
        output_bytes_max=config.check_output_bytes_max,
        discard_output=config.discard_check_output,
        disable_flap_damping=config.disable_flap_damping,
    )


def _about_node(config: Config, node_id: str) -> AboutNode:
    return AboutNode(
        name=config.node_name,
        id=node_id,
        address=config.advertise_addr or config.bind_addr,
        datacenter=config.datacenter,
        tagged_addresses=config.node_addresses,
        meta=node_meta(config.consul_api, config.node_meta),
    )


def _proxy_configs(config: Config, local: LocalAgent, leaves: Leaves, results: Results, tokens: Tokens) -> ProxyConfigs:
    return ProxyConfigs(
        local,
        leaves,
        results,
        datacenter=config.datacenter,
        bind_address=config.listen_address(),
        counts_flows=config.ledger_mb > 0,
        tcp_engine=config.tcp_engine,
        replaces_forwarded=config.replace_forwarded_headers,
        mesh_rule=mesh_rule(config.consul_api),
        takes_hatches=config.proxy_escape_hatches,
        tokens=tokens,
    )
