"""Loads the offline state of an agent, and connects it to the link and to DNS."""

from rostra.agent.cluster.connection.known_servers import KnownServers
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.context import Agent
from rostra.agent.offline.state_file import Owner
from rostra.agent.wiring.lifetime import Lifetime
from rostra.agent.wiring.own_node import OwnNode
from rostra.server.state.federation.link import Links


async def start_offline_state(lifetime: Lifetime, link: ServerLink, agent: Agent, known: KnownServers) -> None:
    offline = agent.offline
    if offline is None:
        return
    lifetime.stop_steps.append(("offline state", offline.close))
    await offline.start()
    offline.measure(agent.metrics)
    link.on_refused.append(offline.refused)
    link.lag.saw(offline.highest_index)
    link.restored_index = offline.restored_index
    link.offline_phase = lambda: offline.outage.phase
    offline.peers = lambda: [f"{one.host}:{one.port}" for one in known.remembered()]
    if offline.dns is None:
        return
    offline.dns.datacenters = agent.datacenters
    if offline.dns.has_record(Links()):
        agent.datacenters.watch()


def state_owner(node: OwnNode) -> Owner:
    """Return the node and the cluster that the stored state must belong to."""
    identity = node.identity
    assert identity is not None
    name = f"{node.config.datacenter} {identity.node_id} {identity.key_hash}"
    return Owner(name, tuple(identity.cluster_cas))
