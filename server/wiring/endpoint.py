"""Builds the RPC endpoint of a server, with the handlers of all RPC methods."""

from collections.abc import Callable
from functools import partial

from rostra.runtime.tls.secret import parse_secrets
from rostra.server.ca.leaves import LeafSigner
from rostra.server.members.bootstrap import Bootstrap
from rostra.server.members.bootstrap_protocol import HELLO, JOIN
from rostra.server.members.clones import Clones
from rostra.server.members.required_ca import RequiredCa
from rostra.server.members.roster import Roster
from rostra.server.methods.connections import Connections
from rostra.server.methods.flows import Flows
from rostra.server.methods.history import HistoryMethods
from rostra.server.methods.join import Joining
from rostra.server.methods.kv_changes import KeyChanges
from rostra.server.methods.own_node import OwnNodeMethods
from rostra.server.methods.raft import RaftMethods
from rostra.server.methods.recovery_key import RecoveryKeys
from rostra.server.methods.reports import ReportMethods
from rostra.server.methods.restore import Restores
from rostra.server.methods.sessions import SessionMethods
from rostra.server.methods.status import StatusMethods
from rostra.server.methods.streams import Streams
from rostra.server.methods.timeline import TimelineMethods
from rostra.server.methods.ui import UiSummaries
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.endpoint import Endpoint
from rostra.server.rpc.method import MethodHandler
from rostra.server.state.tables import Tables
from rostra.server.wiring.host import Host
from rostra.server.wiring.lifetime import Lifetime
from rostra.server.wiring.parts import Parts
from rostra.server.wiring.raft import RaftRunner

Measure = Callable[[Tables], dict[str, object]]


def build_endpoint(host: Host, lifetime: Lifetime, parts: Parts, raft: RaftRunner, metrics: Measure) -> Endpoint:
    node = parts.node
    s = host.settings
    joining = Joining(
        node,
        parts.enrolment,
        parts.certificates,
        servers=parts.servers.listed,
        others=parts.peers.clients,
        has_acls=s.acl_enabled,
        key_hash=host.identity.key_hash,
        create_dns_token=parts.federation.dns_token.create,
    )
    clones = Clones(
        node,
        parts.agents,
        parts.peers,
        context=host.identity.client_context,
        about=parts.about,
        server_id=parts.servers.ids.get,
        spawn=lifetime.spawn,
    )
    required_ca = RequiredCa(node, s.required_ca_file, s.required_ca_path, lambda: host.identity.cluster_cas)
    return Endpoint(
        node,
        spawn=lifetime.spawn,
        agents=parts.agents,
        server_key=parts.servers.ids.get,
        introduced_key=parts.servers.introduced_ids.get,
        enrol=parts.enrolment.enrol,
        refusal=joining.refusal,
        screen=clones.screen,
        check_newcomer=required_ca.check if s.required_ca_file or s.required_ca_path else None,
        installed_cas=lambda: host.identity.cluster_cas,
        accept_raft=raft.accept,
        bootstrap=partial(_answer_bootstrap, host.bootstrap, parts.roster),
        handlers={**joining.table, **clones.table, **raft.divergence.table, **_handlers(host, parts, metrics)},
        about=parts.about,
        met=partial(_note_hello, parts),
        mesh_enabled=s.mesh_enabled,
        site_protocols=parts.federation.protocols,
        links=parts.federation.connections.handshakes,
    )


def _handlers(host: Host, parts: Parts, metrics: Measure) -> dict[str, MethodHandler]:
    node = parts.node
    s = host.settings
    of_acls = {**parts.acls.table, **parts.logins.table, **parts.token_secrets.table} if s.acl_enabled else {}
    return {
        **parts.member_methods.table,
        **RaftMethods(node, parts.roster, parts.autopilot).table,
        **SessionMethods(node, parts.leader).table,
        **StatusMethods(
            node, parts.servers.listed, metrics, host.settings, parts.startup, parts.autopilot.health
        ).table,
        **OwnNodeMethods(node).table,
        **ReportMethods(node).table,
        **parts.certificates.table,
        **parts.clock_monitor.table,
        **parts.audit.table,
        **HistoryMethods(node).table,
        **TimelineMethods(node, parts.recorder).table,
        **RecoveryKeys(node).table,
        **KeyChanges(node).table,
        **UiSummaries(node, host.directory, parts.peers.clients, host.identity).table,
        **parts.mesh_ca.table,
        **parts.migrations.table,
        **parts.seal_keys.table,
        **LeafSigner(node, parts.seal_keys, signs_agents=s.allow_auto_encrypt and s.mesh_enabled).table,
        **Streams(node, parts.seal_keys, () if s.secrets_are_local else parse_secrets(s.secrets)).table,
        **Restores(node, parts.seal_keys, () if s.secrets_are_local else parse_secrets(s.secrets)).table,
        **Flows(node, parts.peers.clients, parts.agents.is_heard).table,
        **Connections(node, parts.peers.clients, parts.agents.is_heard).table,
        **parts.federation.table,
        **parts.cluster_ca.table,
        **parts.probing.table,
        **of_acls,
    }


def _answer_bootstrap(
    bootstrap: Bootstrap, roster: Roster, kind: str, args: dict[str, object], peer: Peer
) -> dict[str, object]:
    if kind == JOIN:
        if bootstrap.committed is None:  # a cluster may be looking for the server that had this address
            bootstrap.handle(HELLO, args, peer.key_hash)
        return roster.answer_join(args, peer)
    return bootstrap.handle(kind, args, peer.key_hash)


def _note_hello(parts: Parts, server_id: str, said: dict[str, object]) -> None:
    """Record the address, version, LAN port and access policy in the hello of a server that has connected."""
    host = said.get("address")
    port = said.get("rpc_port")
    if isinstance(host, str) and 0 < len(host) <= 253 and type(port) is int and 0 < port < 65536:
        parts.peers.hint(server_id, host, port)
    parts.roster.note_version(server_id, said)
    parts.roster.note_serf_port(server_id, said)
    parts.policies.note_hello(server_id, said)
