"""Builds the parts of federation for one server, and lists their RPC methods and background tasks."""

from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from pathlib import Path

from rostra.runtime.tls.identity import NodeIdentity
from rostra.server.federation.admission.introductions import Introductions
from rostra.server.federation.admission.link_request import PROTOCOL as LINK_JOIN_PROTOCOL
from rostra.server.federation.admission.linking import Linking
from rostra.server.federation.admission.peering import Peering
from rostra.server.federation.diagnosis import diagnosis_methods, diagnosis_samples
from rostra.server.federation.imports.parts import Imports
from rostra.server.federation.imports.protocol import VERB as IMPORT
from rostra.server.federation.link.connections import LinkConnections
from rostra.server.federation.metrics import Sample
from rostra.server.federation.primary.following import Follows
from rostra.server.federation.primary.overrides import Overrides
from rostra.server.federation.primary.promotion import Promotions
from rostra.server.federation.primary.succession import Succession
from rostra.server.federation.reads.inbound_reads import InboundReads
from rostra.server.federation.reads.last_known import LastKnown
from rostra.server.federation.reads.mirror import MirrorContext
from rostra.server.federation.reads.outbound_reads import OutboundReads
from rostra.server.federation.reads.outbound_watches import OutboundWatches
from rostra.server.federation.reads.remote_query import RemoteQueries
from rostra.server.federation.reads.site_dns_token import SiteDnsToken
from rostra.server.federation.replication.parts import Replication
from rostra.server.federation.replication.protocol import VERB as REPLICATE
from rostra.server.federation.requests.inbound import Inbound
from rostra.server.federation.requests.outbound import Outbound
from rostra.server.federation.requests.router import Router
from rostra.server.federation.trust.exchange import TrustExchange
from rostra.server.node.authorizers import TokenAuthorizers
from rostra.server.node.forwarding import Spawn
from rostra.server.node.server_node import ServerNode
from rostra.server.node.server_pool import Peers
from rostra.server.rpc.dispatch import Dispatcher
from rostra.server.rpc.endpoint import Serve
from rostra.server.rpc.method import MethodHandler
from rostra.server.settings import ServerSettings
from rostra.server.state.tables import Tables


class Federation:
    """The parts of federation on one server. While there is no link, its tasks only wait.

    `directory` is the node's data directory, or None on a development server.
    """

    def __init__(
        self,
        node: ServerNode,
        settings: ServerSettings,
        *,
        identity: NodeIdentity,
        peers: Peers,
        authorizers: TokenAuthorizers,
        spawn: Spawn,
        directory: Path | None,
    ) -> None:
        #: The handlers of RPC methods, by wire name.
        self.table: dict[str, MethodHandler] = diagnosis_methods(node)
        #: The protocols over node TLS that nodes of other clusters may use, by the name in the hello. The endpoint only
        #: checks the peer's name and that its key is not revoked, so a handler must authorize the peer itself.
        self.protocols: dict[str, Serve] = {}
        #: The sources of metrics. Each is called when the server's metrics are requested.
        self.metrics: list[Callable[[], Iterable[Sample]]] = []
        #: The background tasks by name. The server supervises them once its Raft log has started.
        self.tasks: dict[str, Callable[[], Coroutine[object, object, None]]] = {}
        self.connections = LinkConnections(node, settings, spawn)
        self.table |= self.connections.table
        self.tasks |= self.connections.tasks
        self.metrics.append(self.connections.metrics)
        #: The same, for sources that read indexes of the state.
        self.state_metrics: list[Callable[[Tables], Iterable[Sample]]] = [partial(diagnosis_samples, node)]
        self.router = Router(node, self.connections, authorizers if settings.acl_enabled else None)
        self.outbound = Outbound(node, self.router, spawn)
        self.inbound = Inbound(node)
        self.connections.verbs["dc"] = self.inbound.handle
        self.metrics += [self.outbound.samples, self.inbound.samples]
        self.linking = Linking(node, settings, identity, self.connections, spawn)
        self.table |= self.linking.table
        self.table |= Peering(node, self.linking, self.connections, is_enabled=settings.peering_enabled).table
        self.protocols[LINK_JOIN_PROTOCOL] = self.linking.listener.serve
        introductions = Introductions(node, self.connections, self.linking.withdrawals, has_acls=settings.acl_enabled)
        self.tasks["introductions"] = introductions.run
        self._add_reads(node, settings, peers, authorizers if settings.acl_enabled else None, spawn, directory)
        self.replication = Replication(
            node,
            settings,
            router=self.router,
            outbound=self.outbound,
            control=self.connections.control,
            peers=peers,
            spawn=spawn,
        )
        self.inbound.verbs[REPLICATE] = self.replication.source.serve
        self.outbound.verbs[REPLICATE] = self.replication.relay
        self.connections.verbs[REPLICATE] = self.replication.serve_link
        self.connections.handshakes.serve_comparison = self.replication.serve_comparison
        self.table |= self.replication.table
        self.tasks["replication"] = self.replication.secondary.run
        self.metrics.append(self.replication.samples)
        self._add_failover(node, peers, authorizers if settings.acl_enabled else None)
        self._add_imports(node, spawn, directory)

    def attach(self, dispatcher: Dispatcher) -> None:
        """Connect forwarding to the dispatcher of this server's requests. Call this before the listeners start."""
        dispatcher.forward = self.outbound.handle
        self.inbound.dispatcher = dispatcher

    def _add_imports(self, node: ServerNode, spawn: Spawn, directory: Path | None) -> None:
        imports = self.imports = Imports(node, self.connections, spawn, directory)
        self.connections.verbs[IMPORT] = imports.exporter.serve
        self.outbound.verbs[IMPORT] = imports.relay
        self.connections.peer_verbs.add(IMPORT)
        self.table |= imports.wants.table
        self.tasks["confirmations of imports"] = imports.confirmations.run
        self.tasks["imports"] = imports.run
        self.state_metrics.append(imports.samples)
        trust = self.trust = TrustExchange(node, self.connections)
        self.table |= trust.table
        self.tasks["trust bundles"] = trust.run

    def _add_failover(self, node: ServerNode, peers: Peers, authorizers: TokenAuthorizers | None) -> None:
        connections = self.connections
        replication = self.replication
        overrides = Overrides(node, connections)
        succession = self.succession = Succession(node, connections, replication, has_acls=authorizers is not None)
        promotions = Promotions(node, connections, self.router, self.outbound, replication, authorizers)
        follows = Follows(node, connections, replication, succession, peers, self.dns_token.create_for_local_agents)
        self.table |= overrides.table | promotions.table | follows.table
        self.tasks["succession"] = succession.run
        self.tasks["abandoned handovers"] = promotions.resume_writes
        self.metrics.append(overrides.samples)

    def _add_reads(
        self,
        node: ServerNode,
        settings: ServerSettings,
        peers: Peers,
        authorizers: TokenAuthorizers | None,
        spawn: Spawn,
        directory: Path | None,
    ) -> None:
        self.dns_token = SiteDnsToken(node, self.outbound, authorizers)
        self.table |= self.dns_token.table
        queries = RemoteQueries(self.router, authorizers, self.dns_token)
        self.last_known = LastKnown(node, directory)
        reads = OutboundReads(node, self.router, queries, self.last_known, peers.clients, spawn)
        context = MirrorContext(node, self.router, queries, self.last_known, reads.recall, spawn)
        self.watches = OutboundWatches(context, self.connections.changed)
        inbound = InboundReads(node, spawn, mesh_enabled=settings.mesh_enabled)
        self.outbound.verbs |= {"read": reads.serve, "watch": self.watches.serve}
        self.inbound.verbs |= {"read": inbound.read, "watch": inbound.watch}
        # Tasks stop in reverse order, so the mirrors hand over their results before the last write to the disk.
        self.tasks |= {"last known results": self.last_known.run, "remote watches": self.watches.run}
        self.metrics.append(self.watches.samples)
