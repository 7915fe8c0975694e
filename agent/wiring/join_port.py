"""Opens the join port, at which the agent answers joining nodes and liveness probes."""

from functools import partial

from rostra import __version__
from rostra.agent.cluster.connection.known_servers import KnownServers
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.cluster.membership.enrolment import follow_server_certificate, follow_server_trust
from rostra.agent.cluster.membership.join import AgentInfo, JoinListener, ServerHint, serve_indirect_probes
from rostra.agent.wiring.lifetime import Lifetime
from rostra.agent.wiring.listening import listen_error
from rostra.agent.wiring.own_node import OwnNode
from rostra.wire.errors import Conflict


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
