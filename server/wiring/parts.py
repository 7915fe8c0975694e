"""Builds the node of a server and the parts around it, in dependency order. Nothing is started here."""

import asyncio
import os
from functools import partial

from rostra.runtime.observability import log as logging
from rostra.runtime.storage.data_files import RECOVERED
from rostra.server.ca.cluster_ca_rotation import ClusterCa
from rostra.server.ca.initialize import found
from rostra.server.ca.mesh_ca import MeshCa
from rostra.server.ca.node_certificates import NodeCertificates, bound_member
from rostra.server.ca.own_certificate import OwnCertificate
from rostra.server.ca.seal_keys import SealKeys
from rostra.server.federation.parts import Federation
from rostra.server.leader.bootstrap_entries import BootstrapEntries
from rostra.server.leader.closed_locks import ClosedLocks
from rostra.server.leader.departures import Departures
from rostra.server.leader.duties import LeaderDuties
from rostra.server.leader.history_pruning import HistoryPruning
from rostra.server.leader.node_health import NodeHealth
from rostra.server.leader.probing import Probing
from rostra.server.leader.session_expiry import SessionExpiry
from rostra.server.leader.slow_leader import SlowLeader
from rostra.server.leader.startup import Startup
from rostra.server.members.autopilot import Autopilot
from rostra.server.members.clock_monitor import TELLS_TIME, ClockMonitor
from rostra.server.members.enrolment import Enrolment
from rostra.server.members.policy_agreement import PolicyAgreement
from rostra.server.members.roster import Roster
from rostra.server.methods.acl import Acls, reset_index
from rostra.server.methods.audit import Audit
from rostra.server.methods.login import Logins
from rostra.server.methods.members import MemberMethods
from rostra.server.methods.migration import Migrations
from rostra.server.methods.token_secrets import TokenSecrets
from rostra.server.node.authorizers import AclSettings, TokenAuthorizers
from rostra.server.node.server_node import ServerNode
from rostra.server.node.server_pool import Peers
from rostra.server.rpc.agent_sessions import Agents
from rostra.server.rpc.shared_barrier import SharedBarrier
from rostra.server.state.store import Store
from rostra.server.timeline.archive import Archive
from rostra.server.timeline.recorder import Recorder
from rostra.server.wiring.candidates import Candidates
from rostra.server.wiring.host import Host
from rostra.server.wiring.lifetime import EXIT_DAMAGED, Lifetime
from rostra.server.wiring.server_list import ServerList
from rostra.wire.feature_level import Hold

log = logging.get("server")


class Parts:
    """The parts that the RPC endpoint, the Raft log and the background tasks share."""

    def __init__(self, host: Host, lifetime: Lifetime) -> None:
        self._host = host
        self._lifetime = lifetime
        self._process_id = os.urandom(8).hex()  # tells this server from its clones
        s = self._host.settings
        store = Store()
        self.agents = Agents(asyncio.get_running_loop().time)
        acl_settings = AclSettings(s.acl_default_allow, s.acl_lists_keys)
        authorizers = TokenAuthorizers(lambda: store, acl_settings, s.datacenter, self._now)
        self.resolving = authorizers.resolving
        node = self.node = self._make_node(store, authorizers)
        self.shared_barrier = SharedBarrier(node)
        self.cluster_ca = ClusterCa(node)
        self.seal_keys = SealKeys(node, self._host.directory)
        self._build_acls(authorizers)
        self._build_membership()
        self.mesh_ca = MeshCa(
            node, self.seal_keys, partial(bound_member, node), s.ca_config, s.trust_domain, s.token_dirs
        )
        self.migrations = Migrations(node, s, self.seal_keys, self.mesh_ca)
        self._build_enrolment()
        self.leader = self._make_leader_duties()
        self.member_methods = MemberMethods(
            node, self.leader, learn_candidates=self.candidates.learn, holds=self.agents.holds
        )
        self.certificates = NodeCertificates(node)
        self.own_certificate = OwnCertificate(self._host.identity, node, self.certificates, s.node_name, s.version)
        self.federation = self._make_federation(authorizers)
        self.audit = Audit(node, None if s.dev else host.directory)
        self.recorder = self._make_recorder()

    def about(self) -> dict[str, object]:
        """Return the fields of this server's hello."""
        s = self._host.settings
        return {
            "name": s.node_name,
            "node_id": self._host.identity.node_id,
            "cluster": self.node.cluster_id,
            "datacenter": s.datacenter,
            "version": s.version,
            "address": s.advertise,
            "process": self._process_id,
            "rpc_port": self._host.rpc_port,
            "serf_port": s.serf_port,
            TELLS_TIME: True,
            **s.access_policy.hello_fields(),
            **self.node.level.hello_fields(),
        }

    def _make_node(self, store: Store, authorizers: TokenAuthorizers) -> ServerNode:
        s = self._host.settings
        return ServerNode(
            node_id=self._host.identity.node_id,
            name=s.node_name,
            datacenter=s.datacenter,
            primary_datacenter=s.primary_datacenter,
            awaits_primary=s.makes_links or s.acl_enabled,  # or anyone could bootstrap the ACLs of a new secondary
            spawn=self._lifetime.spawn,
            tokens=authorizers if s.acl_enabled else None,
            acl_reset=lambda: reset_index(self._host.directory),
            store=store,
            on_outdated=lambda: self._lifetime.exit(EXIT_DAMAGED),
            hold=Hold(s.max_feature_level, s.max_feature_level_where) if s.max_feature_level else None,
        )

    def _build_acls(self, authorizers: TokenAuthorizers) -> None:
        node = self.node
        s = self._host.settings
        self.token_secrets = TokenSecrets(node, self.seal_keys, s.acl_seals_secrets)
        node.seal_secret = self.token_secrets.seal
        self.acls = Acls(node, authorizers, self.token_secrets, s.acl_management)
        self.logins = Logins(
            node,
            authorizers,
            self._lifetime.spawn,
            lambda caller: self.federation.replication.writes.log_out(caller),
            wall=self._now,
        )

    def _build_membership(self) -> None:
        node = self.node
        s = self._host.settings
        self.peers = Peers(
            me=self._host.identity.node_id,
            context=self._host.identity.client_context,
            about=self.about,
            spawn=self._lifetime.spawn,
            refusal=node.level.refusal,
        )
        node.peer = self.peers.client
        self.servers = ServerList(self._host, self._lifetime, self.peers)
        directory = None if s.dev else self._host.directory / "server"
        self.policies = PolicyAgreement(
            s.node_name, s.access_policy, self.servers.others, directory, self._lifetime.spawn
        )
        self.servers.on_change.append(self.policies.compare)
        self.candidates = Candidates(self._host, self.about)
        self.clock_monitor = ClockMonitor(node, self._host.directory / "server")
        self.roster = Roster(
            node,
            serf_port=s.serf_port,
            version=s.version,
            policy=s.access_policy,
            hello=self._host.bootstrap.hello,
            hint=self.peers.hint,
            where=self.peers.where,
            introduce=self.servers.introduce,
        )
        self.autopilot = Autopilot(node, self.roster, heartbeat_s=s.heartbeat_s)

    def _build_enrolment(self) -> None:
        node = self.node
        s = self._host.settings
        self.probing = Probing(node, self._host.identity.client_context, self.agents.is_heard)
        self.startup = Startup(
            node,
            is_prepared=lambda: self.leader.has_prepared and self.mesh_ca.has_tried_first_root,
            is_enrolled=lambda: self._host.identity.is_enrolled,
        )
        self.enrolment = Enrolment(
            node,
            s,
            server_id=self.servers.ids.get,
            holds=self.agents.holds,
            others=self.peers.clients,
            probe=self.probing.answers,
            on_enrolled=self._wake_duties,
        )

    def _make_leader_duties(self) -> LeaderDuties:
        node = self.node
        s = self._host.settings
        entries = BootstrapEntries(node, s.first_entries)
        health = self._make_node_health()
        return LeaderDuties(
            node,
            health,
            SessionExpiry(node, self._wake_duties),
            initialize=lambda: found(node, self.roster, self.servers.members, self.mesh_ca, entries, s.first_autopilot),
            initial_duties={
                "feature level": node.level.raise_it,
                **({"ACL upkeep": self.acls.care} if s.acl_enabled else {}),
            },
            duties={
                "cluster CA rotation": self.cluster_ca.care,
                "bootstrap entries": entries.report,
                "departed nodes": Departures(node, s.reconnect_timeout_s, self.enrolment.sign_of_life).run_once,
                "closed locks": ClosedLocks(node, self._host.directory / RECOVERED).run_once,
                "history pruning": HistoryPruning(node).run_once,
                "disk comparison": SlowLeader(node, may_transfer=s.transfer_slow_leader).run_once,
            },
        )

    def _wake_duties(self) -> None:
        self.leader.wake()

    def _now(self) -> float:
        return self.node.trusted_clock.now()

    def _make_node_health(self) -> NodeHealth:
        return NodeHealth(
            self.node,
            self._wake_duties,
            sessions=self.agents.ages,
            has_agent=(self._host.directory / "agent.lock").exists,
            start_round=lambda *round_: self._lifetime.spawn(self.probing.carry_out(*round_)),
            start_port_check=lambda *check: self._lifetime.spawn(self.probing.check_port(*check)),
            probe=self.probing.answers,
            remove_server=lambda node_id: self.roster.remove(node_id=node_id),
            is_leaving=self.roster.leaving.__contains__,
        )

    def _make_federation(self, authorizers: TokenAuthorizers) -> Federation:
        return Federation(
            self.node,
            self._host.settings,
            identity=self._host.identity,
            peers=self.peers,
            authorizers=authorizers,
            spawn=self._lifetime.spawn,
            directory=None if self._host.settings.dev else self._host.directory,
        )

    def _make_recorder(self) -> Recorder:
        node = self.node
        s = self._host.settings
        archive = Archive(
            self._host.directory / "server" / "health-history.db",
            retention_ms=int(s.health_history_retention_s * 1000),
            bytes_max=s.health_history_mb << 20,
            wall_ms=lambda: node.trusted_clock.read().earliest_ms,
        )
        return Recorder(node, archive, self.peers.clients)
