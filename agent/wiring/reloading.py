"""Applies a reloaded configuration to the parts of an agent that have no listener."""

from dataclasses import replace

from rostra.agent.checks.tls import AgentTls, use_agent_tls
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.config import Config
from rostra.agent.context import Agent
from rostra.agent.views.row_filters import mesh_rule
from rostra.agent.wiring.lifetime import Lifetime
from rostra.agent.wiring.own_node import OwnNode
from rostra.runtime.consul_version import CURRENT, node_meta
from rostra.runtime.network.targets import Targets
from rostra.runtime.observability import log as logging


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
