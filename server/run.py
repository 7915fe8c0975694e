"""The server process: builds one server from its settings, in dependency order, and stops its parts in reverse order.

    data directory, identity, listeners  →  bootstrap or admission  →  Raft log and state  →  background tasks

Exit statuses:

- 70: a fail-stop after an error of the disk, the Raft log or the state machine. Restart the server.
- 78: the data directory is damaged, was written by a newer version, or belongs to another node. Do not restart.
- 1: the server cannot start, for example because a port is in use.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import resource
import shutil
import signal
import socket
import stat
import sys
import tempfile
import time
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from pathlib import Path
from typing import NoReturn, TypeVar

from rostra.runtime import conditions, core_dumps, event_loop, log_queue, systemd, tuning
from rostra.runtime import log as logging
from rostra.runtime.damaged_files import write_expendable
from rostra.runtime.data_directory import DataDirectory, UnusableData, parse_socket_path, set_aside_unusable
from rostra.runtime.log_outputs import LogOutputs, open_outputs
from rostra.runtime.loop_lag import LoopSteps
from rostra.runtime.reexec import reexec
from rostra.runtime.tasks import (
    EXIT_FAIL_STOP,
    Tasks,
    describe_os_error,
    exit_on_thread_crash,
    on_failure,
    report_callback_errors,
    retry,
)
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.secret import parse_secrets
from rostra.server.ca.cluster_ca_rotation import ClusterCa
from rostra.server.ca.initialize import found
from rostra.server.ca.leaves import LeafSigner
from rostra.server.ca.mesh_ca import MeshCa
from rostra.server.ca.node_certificates import NodeCertificates, bound_member
from rostra.server.ca.own_certificate import OwnCertificate
from rostra.server.ca.seal_keys import SealKeys
from rostra.server.ca.vault_tokens import keep_tokens
from rostra.server.federation.parts import Federation
from rostra.server.leader.bootstrap_entries import BootstrapEntries
from rostra.server.leader.departures import Departures
from rostra.server.leader.duties import LeaderDuties
from rostra.server.leader.health_guard import keep_guard
from rostra.server.leader.history_pruning import HistoryPruning
from rostra.server.leader.node_health import NodeHealth
from rostra.server.leader.probing import Probing
from rostra.server.leader.session_expiry import SessionExpiry
from rostra.server.leader.startup import Startup
from rostra.server.leader.token_expiry import end_expired_watches
from rostra.server.members.autopilot import Autopilot
from rostra.server.members.bootstrap import Bootstrap
from rostra.server.members.bootstrap_file import Membership, ServerInfo
from rostra.server.members.bootstrap_protocol import HELLO, JOIN
from rostra.server.members.clock_monitor import TELLS_TIME, ClockMonitor
from rostra.server.members.clones import Clones
from rostra.server.members.enrolment import Enrolment
from rostra.server.members.incarnation import recovery_hint
from rostra.server.members.rediscovery import Rediscovery
from rostra.server.members.roster import Roster
from rostra.server.methods.acl import Acls, reset_index
from rostra.server.methods.audit import Audit
from rostra.server.methods.connections import Connections
from rostra.server.methods.flows import Flows
from rostra.server.methods.history import HistoryMethods
from rostra.server.methods.join import Joining
from rostra.server.methods.kv_changes import KeyChanges
from rostra.server.methods.login import Logins
from rostra.server.methods.members import MemberMethods
from rostra.server.methods.metrics import measured
from rostra.server.methods.migration import Migrations
from rostra.server.methods.own_node import OwnNodeMethods
from rostra.server.methods.raft import RaftMethods
from rostra.server.methods.recovery_key import RecoveryKeys
from rostra.server.methods.reports import ReportMethods
from rostra.server.methods.restore import Restores
from rostra.server.methods.sessions import SessionMethods
from rostra.server.methods.status import StatusMethods
from rostra.server.methods.streams import Streams
from rostra.server.methods.timeline import TimelineMethods
from rostra.server.methods.token_secrets import TokenSecrets
from rostra.server.methods.ui import UiSummaries
from rostra.server.node.authorizers import AclSettings, TokenAuthorizers
from rostra.server.node.server_node import ServerNode
from rostra.server.node.server_pool import Peers, dial
from rostra.server.raft.configuration import LEARNER, REPLICA, Members, voters
from rostra.server.raft.log import RaftLog, Timing
from rostra.server.raft.persistence.journal_format import Position, has_journal
from rostra.server.rpc.agent_sessions import Agents
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.endpoint import Endpoint
from rostra.server.rpc.listeners import listen, socket_path
from rostra.server.rpc.method import MethodHandler
from rostra.server.rpc.shared_barrier import RECORD_S, SharedBarrier
from rostra.server.settings import ServerSettings
from rostra.server.startup_checks import check_server_data
from rostra.server.state.effects import (
    Effect,
    Effects,
    JoinTokensChanged,
    KeyRevoked,
    MemberRemoved,
    NameBound,
    SnapshotAdopted,
    TrustChanged,
    may_include,
)
from rostra.server.state.store import Store
from rostra.server.state.tables import Tables
from rostra.server.state.watch_keys import hide_watch_keys
from rostra.server.timeline.archive import Archive
from rostra.server.timeline.recorder import Recorder
from rostra.wire.barrier_record import SOCKET_NAME
from rostra.wire.connection import FrameConnection
from rostra.wire.errors import Conflict, NoLeader, RostraError
from rostra.wire.feature_level import Hold
from rostra.wire.methods.status import ListedServer
from rostra.wire.rpc import RpcClient, hello

log = logging.get("server")
_T = TypeVar("_T")

EXIT_CANNOT = 1
EXIT_DAMAGED = 78

#: How long a stopping leader may take to transfer leadership.
LEADERSHIP_TRANSFER_S = 0.8
#: How long a stopping server may take for a last snapshot.
LAST_SNAPSHOT_S = 5.0
#: The prefix of a development server's directory. One younger than STALE_S may not be locked yet.
DEV_PREFIX = "rostra-dev-"
STALE_S = 60.0
#: The number of discovered server addresses that are kept, besides the configured ones.
FOUND_MAX = 32
#: The upper limit on dialling another server for a bootstrap request. Callers time out sooner.
GREETING_S = 30.0
#: How long after its expiry a join token still passes TLS, so that its holder can be told that it has expired.
EXPIRED_JOIN_TOKEN_MS = 3_600_000
_KEY_EFFECTS: set[type[Effect]] = {NameBound, KeyRevoked, MemberRemoved}


class Server:
    """One running server."""

    def __init__(
        self,
        settings: ServerSettings,
        stop: Callable[[], None],
        *,
        exit: Callable[[int], object] = log_queue.exit_now,
        owns_process: bool = False,
    ) -> None:
        """Prepare a server. `stop` requests a graceful stop, and `exit` ends the process at once with an exit
        status. If it `owns_process`, the server also runs the process's garbage collections.
        """
        self.settings = settings
        self._owns_process = owns_process
        self._process_id = os.urandom(8).hex()  # tells this server from its clones
        self._exit = exit
        self._tasks = Tasks("server")
        self._temporary: Path | None = None
        self._found: list[str] = []  # discovered through the join addresses, newest first
        self._rediscovery: Rediscovery | None = None
        self._members: Members = ()
        self._server_ids: dict[str, str] = {}
        self._introduced_ids: dict[str, str] = {}
        self._raft: RaftLog | None = None
        self._place: Position | None = None  # the journal position that is waiting to be recorded
        self._pending_cas: str | None = None  # join token CAs that are waiting to be loaded into TLS
        self._steps = LoopSteps()
        self._started = time.monotonic()

    # -- life -------------------------------------------------------------------------------------------------

    async def start(self) -> dict[str, object]:
        """Start the listeners, and continue the startup in the background. Return the readiness message for the
        agent.
        """
        s = self.settings
        if s.data_dir:
            directory = Path(s.data_dir)
        else:
            self._temporary = Path(tempfile.mkdtemp(prefix=DEV_PREFIX))
            directory = self._temporary
        self._directory = directory
        self._lock = DataDirectory.lock(directory / "server")
        listener: socket.socket | None = None
        try:
            self._incarnation = check_server_data(directory, s.node_id, s.node_name)
            set_aside_unusable(directory, of_server=True)
            self._identity = NodeIdentity.open(directory, s.node_name, parse_secrets(s.secrets), node_id=s.node_id)
            listener = listen(s.bind, s.rpc_port)
            self.rpc_port = listener.getsockname()[1]
            self._bootstrap = self._open_bootstrap(directory)
        except BaseException:
            if listener is not None:
                listener.close()
            self._release()
            raise
        self._make_parts()
        if self._bootstrap.committed is not None:
            await self._shared_barrier.outlast_previous()
        context = self._identity.server_context
        has_server = self._peers.has_server
        self._endpoint.listen_tcp(listener, context, has_server, s.node_networks, s.wan_networks)
        if s.wan_port:
            with contextlib.suppress(Conflict):  # the port is optional: the RPC port serves the same
                wan_listener = listen(s.bind, s.wan_port)
                self._endpoint.listen_tcp(wan_listener, context, has_server, s.node_networks, s.wan_networks)
        path = socket_path(directory)
        if self._shared_barrier.open(path.with_name(SOCKET_NAME)):
            self._tasks.supervise("share the barrier record", self._shared_barrier.serve)
            if s.heartbeat_s > RECORD_S:  # the Raft log renews the record twice per heartbeat interval
                self._tasks.supervise("renew the barrier record", self._shared_barrier.renew)
        self._endpoint.listen_unix(path, self._shared_barrier.record_id)
        self._socket_path = path
        write_expendable(directory / "server" / "socket", os.fsencode(path), parse_socket_path, mode=0o644)
        self._steps.start()
        joining = self._tasks.start("join the cluster", self._join())
        on_failure(joining, lambda: self._fail("the Raft log could not be started"))
        self._tasks.supervise("own certificate", self._own_certificate.keep)
        self._tasks.supervise("mesh CA", self._mesh_ca.keep)
        self._tasks.supervise("tokens for Vault", lambda: keep_tokens(self.node, self._seal_keys, s.token_dirs))
        if s.acl_enabled:
            self._tasks.supervise("token secrets", self._token_secrets.keep)
            self._tasks.supervise("watches of expired tokens", partial(end_expired_watches, self.node))
        if s.max_feature_level:
            self._tasks.supervise("report the held feature level", self.node.level.keep_reporting_hold)
        self._tasks.supervise("systemd watchdog", systemd.run_watchdog)
        if self._temporary is not None:
            self._tasks.start("remove stale directories", asyncio.to_thread(remove_stale, self._temporary.parent))
        return {"socket": str(path), "node_id": self._identity.node_id, "rpc_port": self.rpc_port, "pid": os.getpid()}

    def _make_parts(self) -> None:
        s = self.settings
        store = Store()
        self._agents = Agents(asyncio.get_running_loop().time)
        acl_settings = AclSettings(s.acl_default_allow, s.acl_lists_keys)
        authorizers = TokenAuthorizers(lambda: store, acl_settings, s.datacenter, self._now)
        self._resolving = authorizers.resolving
        node = self.node = self._make_node(store, authorizers)
        self._shared_barrier = SharedBarrier(node)
        cluster_ca = ClusterCa(node)
        self._seal_keys = SealKeys(node, self._directory)
        self._token_secrets = TokenSecrets(node, self._seal_keys, s.acl_seals_secrets)
        node.seal_secrets_with(self._token_secrets.seal)
        acls = Acls(node, authorizers, self._token_secrets, s.acl_management)
        logins = Logins(
            node,
            authorizers,
            self._spawn,
            lambda caller: self._federation.replication.writes.log_out(caller),
            wall=self._now,
        )
        self._peers = Peers(
            me=self._identity.node_id,
            context=self._identity.client_context,
            about=self._about,
            spawn=self._spawn,
            refusal=node.level.refusal,
        )
        node.reach_servers_with(self._peers.client)
        self._clock_monitor = ClockMonitor(node, self._directory / "server", self._peers.knock)
        self._roster = Roster(
            node,
            serf_port=s.serf_port,
            version=s.version,
            hello=self._bootstrap.hello,
            hint=self._peers.hint,
            where=self._peers.where,
            introduce=self._introduce,
        )
        self._autopilot = Autopilot(node, self._roster, heartbeat_s=s.heartbeat_s)
        self._mesh_ca = MeshCa(
            node, self._seal_keys, partial(bound_member, node), s.ca_config, s.trust_domain, s.token_dirs
        )
        self._migrations = Migrations(node, s, self._seal_keys, self._mesh_ca)
        self._probing = Probing(node, self._identity.client_context, self._agents.is_heard)
        self._startup = Startup(
            node,
            is_prepared=lambda: self._leader.has_prepared and self._mesh_ca.has_tried_first_root,
            is_enrolled=lambda: self._identity.is_enrolled,
        )
        self._enrolment = Enrolment(
            node,
            s,
            server_id=self._server_ids.get,
            holds=self._agents.holds,
            others=self._peers.clients,
            probe=self._probing.answers,
            on_enrolled=self._wake_duties,
        )
        self._leader = self._make_leader_duties(acls, cluster_ca)
        self._member_methods = MemberMethods(node, self._leader, learn_candidates=self.learn, holds=self._agents.holds)
        self._certificates = NodeCertificates(node)
        self._own_certificate = OwnCertificate(self._identity, node, self._certificates, s.node_name, s.version)
        of_acls = {**acls.table, **logins.table, **self._token_secrets.table} if s.acl_enabled else {}
        self._federation = self._make_federation(authorizers)
        self._endpoint = self._make_endpoint({**cluster_ca.table, **self._probing.table, **of_acls})
        self._federation.attach(self._endpoint.dispatcher)
        node.observers.add("node keys", self._follow_node_keys, fail_closed=self._recheck_node_keys)
        node.observers.add("trusted CAs", self._follow_trust)

    def _make_node(self, store: Store, authorizers: TokenAuthorizers) -> ServerNode:
        s = self.settings
        return ServerNode(
            node_id=self._identity.node_id,
            name=s.node_name,
            datacenter=s.datacenter,
            primary_datacenter=s.primary_datacenter,
            awaits_primary=s.makes_links or s.acl_enabled,  # or anyone could bootstrap the ACLs of a new follower
            spawn=self._spawn,
            tokens=authorizers if s.acl_enabled else None,
            acl_reset=lambda: reset_index(self._directory),
            store=store,
            on_outdated=lambda: self._exit(EXIT_DAMAGED),
            hold=Hold(s.max_feature_level, s.max_feature_level_where) if s.max_feature_level else None,
        )

    def _make_leader_duties(self, acls: Acls, cluster_ca: ClusterCa) -> LeaderDuties:
        node = self.node
        s = self.settings
        entries = BootstrapEntries(node, s.first_entries)
        return LeaderDuties(
            node,
            self._make_node_health(),
            SessionExpiry(node, self._wake_duties),
            initialize=lambda: found(node, self._roster, self._members, self._mesh_ca, entries, s.first_autopilot),
            initial_duties={
                "feature level": node.level.raise_it,
                **({"ACL upkeep": acls.care} if s.acl_enabled else {}),
            },
            duties={
                "cluster CA rotation": cluster_ca.care,
                "bootstrap entries": entries.report,
                "departed nodes": Departures(node, s.reconnect_timeout_s, self._enrolment.sign_of_life).run_once,
                "history pruning": HistoryPruning(node).run_once,
            },
        )

    def _wake_duties(self) -> None:
        self._leader.wake()

    def _now(self) -> float:
        return self.node.trusted_clock.now()

    def _make_node_health(self) -> NodeHealth:
        return NodeHealth(
            self.node,
            self._wake_duties,
            sessions=self._agents.ages,
            has_agent=(self._directory / "agent.lock").exists,
            start_round=lambda *round_: self._spawn(self._probing.carry_out(*round_)),
            start_port_check=lambda *check: self._spawn(self._probing.check_port(*check)),
            probe=self._probing.answers,
            remove_server=lambda node_id: self._roster.remove(node_id=node_id),
            is_leaving=self._roster.leaving.__contains__,
        )

    def _make_federation(self, authorizers: TokenAuthorizers) -> Federation:
        return Federation(
            self.node,
            self.settings,
            identity=self._identity,
            peers=self._peers,
            authorizers=authorizers,
            spawn=self._spawn,
            directory=None if self.settings.dev else self._directory,
        )

    def _make_endpoint(self, more_handlers: dict[str, MethodHandler]) -> Endpoint:
        node = self.node
        s = self.settings
        self._audit = Audit(node, None if s.dev else self._directory)
        archive = Archive(
            self._directory / "server" / "health-history.db",
            retention_ms=int(s.health_history_retention_s * 1000),
            bytes_max=s.health_history_mb << 20,
            wall_ms=lambda: node.trusted_clock.read().earliest_ms,
        )
        self._recorder = Recorder(node, archive, self._peers.clients)
        joining = Joining(
            node,
            self._enrolment,
            self._certificates,
            servers=self._servers,
            others=self._peers.clients,
            has_acls=s.acl_enabled,
            key_hash=self._identity.key_hash,
            create_dns_token=self._federation.dns_token.create,
        )
        clones = Clones(
            node,
            self._agents,
            self._peers,
            context=self._identity.client_context,
            about=self._about,
            server_id=self._server_ids.get,
            spawn=self._spawn,
        )
        return Endpoint(
            node,
            spawn=self._spawn,
            agents=self._agents,
            server_key=self._server_ids.get,
            introduced_key=self._introduced_ids.get,
            enrol=self._enrolment.enrol,
            refusal=joining.refusal,
            screen=clones.screen,
            installed_cas=lambda: self._identity.cluster_cas,
            accept_raft=self._accept_raft,
            bootstrap=self._greeted,
            handlers={
                **self._member_methods.table,
                **RaftMethods(node, self._roster, self._autopilot).table,
                **SessionMethods(node, self._leader).table,
                **StatusMethods(node, self._servers, self.metrics, self.settings, self._startup).table,
                **OwnNodeMethods(node).table,
                **ReportMethods(node).table,
                **self._certificates.table,
                **self._clock_monitor.table,
                **joining.table,
                **clones.table,
                **self._audit.table,
                **HistoryMethods(node).table,
                **TimelineMethods(node, self._recorder).table,
                **RecoveryKeys(node).table,
                **KeyChanges(node).table,
                **UiSummaries(node, self._directory, self._peers.clients, self._identity).table,
                **self._mesh_ca.table,
                **self._migrations.table,
                **self._seal_keys.table,
                **LeafSigner(node, self._seal_keys, signs_agents=s.allow_auto_encrypt and s.mesh_enabled).table,
                **Streams(node, self._seal_keys, () if s.secrets_are_local else parse_secrets(s.secrets)).table,
                **Restores(node, self._seal_keys, () if s.secrets_are_local else parse_secrets(s.secrets)).table,
                **Flows(node, self._peers.clients, self._agents.is_heard).table,
                **Connections(node, self._peers.clients, self._agents.is_heard).table,
                **self._federation.table,
                **more_handlers,
            },
            about=self._about,
            met=self._met,
            mesh_enabled=s.mesh_enabled,
            site_protocols=self._federation.protocols,
            links=self._federation.connections.handshakes,
        )

    async def _step_down(self) -> None:
        """Transfer leadership, so that the cluster does not wait for an election timeout while this server is away."""
        if self._raft is not None and self._raft.is_leader and len(voters(self._members)) > 1:
            with contextlib.suppress(RostraError, TimeoutError):
                async with asyncio.timeout(LEADERSHIP_TRANSFER_S):
                    await self._raft.transfer()

    def _rows(self) -> int:
        return len(self.node.watches) + self.node.tables.row_count()

    async def prepare_restart(self) -> None:
        """Shorten the next start, while this server still serves requests.

        The agent on this host uses no other server, so its requests wait until the Raft log has been replayed.
        """
        await self._step_down()
        if self._raft is not None:
            await self._raft.shorten_replay(LAST_SNAPSHOT_S)

    async def stop(self) -> None:
        await self._step_down()
        self._endpoint.hang_up()
        await self._tasks.stop(1.0)
        self._endpoint.close()
        self._shared_barrier.close()
        if self._raft is not None:
            await self._raft.stop()
            await asyncio.to_thread(self._note_end)
        await self._recorder.close()
        with contextlib.suppress(OSError):
            self._socket_path.unlink()
            if self._socket_path.parent != self._directory / "server":
                self._socket_path.parent.rmdir()  # made for it alone, see socket_path
        self._release()

    def _release(self) -> None:
        self._lock.release()
        if self._temporary is not None:
            shutil.rmtree(self._temporary, ignore_errors=True)

    def _open_bootstrap(self, directory: Path) -> Bootstrap:
        s = self.settings
        me = ServerInfo(
            node_id=self._identity.node_id,
            name=s.node_name,
            address=s.advertise,
            rpc_port=self.rpc_port,
            key_hash=self._identity.key_hash,
            datacenter=s.datacenter,
        )
        raft = directory / "server" / "raft"
        has_log = not s.dev and has_journal(raft)
        with _refusing():
            return Bootstrap(
                directory / "server",
                me,
                expect=s.bootstrap_expect,
                has_data=has_log or any(raft.glob("snapshot-*")),
                has_log=has_log,
                suffrage=REPLICA if s.non_voting_server else LEARNER,
                version=s.version,
            )

    def _spawn(self, coro: Coroutine[object, object, _T]) -> asyncio.Task[_T]:
        if self._tasks.stopped:
            coro.close()
            raise NoLeader("No cluster leader: this server is stopping")
        return self._tasks.start(getattr(coro, "__qualname__", "task"), coro)

    def _fail(self, reason: str) -> NoReturn:
        """Fail-stop: exit at once, before anything incorrect is acknowledged."""
        log.err("fatal error; stopping", reason=reason)
        self._exit(EXIT_FAIL_STOP)
        raise SystemExit(EXIT_FAIL_STOP)  # reached only if a test has replaced `exit`

    def _refused(self, reason: str) -> None:
        """Exit because other servers have detected that this server lost part of its Raft log."""
        name = self.settings.node_name
        node_id = self._identity.node_id
        directory = self._directory
        log.err(
            "this server has lost a part of its log, or runs on an older copy of its data: it stops and must not be"
            " started on it",
            reason=reason,
            path=str(directory),
            hint=recovery_hint(node_id, name, directory),
        )
        self._exit(EXIT_DAMAGED)

    # -- notes of this life -----------------------------------------------------------------------------------------

    def _note_start(self) -> None:
        """Record this start of the server in its data directory, before any Raft message is sent. Raises OSError.

        The record of starts is used to detect a server that runs on an outdated copy of its data.
        """
        s = self.settings
        identity = self._identity
        self._incarnation.begin(self._cluster_id, identity.node_id, s.node_name, identity.key_hash)
        self._bootstrap.note_started()

    def _note_place(self, place: Position) -> None:
        """Record in the background how far the Raft log has been written to disk, so that a restart can detect lost
        entries.

        If the log advances several times while one record is being written, only its newest position is recorded next.
        """
        is_noting = self._place is not None
        self._place = place
        if not is_noting and not self._tasks.stopped:
            self._spawn(retry("Raft log position", self._keep_place))

    async def _keep_place(self) -> None:
        while (place := self._place) is not None:
            await asyncio.to_thread(self._incarnation.reached, place)
            if self._place is place:
                self._place = None

    def _retire(self, path: Path) -> None:
        """Offer the audit log a file that the Raft log no longer needs, and delete the file if it is still there."""
        with conditions.contain("audit log"):
            self._audit.retire(path)
        path.unlink(missing_ok=True)

    def _note_end(self) -> None:
        if self._place is not None:
            with contextlib.suppress(OSError):  # the earlier recorded position is still correct
                self._incarnation.reached(self._place)

    async def _join(self) -> None:
        membership = self._bootstrap.committed
        if membership is None:
            membership = await self._bootstrap.run(
                self._candidates, self._call_bootstrap, is_enrolled=self._identity.is_enrolled
            )
        await self._start_raft(membership)

    async def _start_raft(self, membership: Membership) -> None:
        s = self.settings
        self._cluster_id = membership.cluster_id
        self.node.cluster_id = membership.cluster_id
        members = membership.as_members()
        self._members_changed(members)
        raft = RaftLog(
            directory=None if s.dev else self._directory / "server" / "raft",
            node_id=self._identity.node_id,
            cluster_id=membership.cluster_id,
            members=members,
            state=self.node,
            dial=self._peers.dial_raft,
            timing=Timing(heartbeat_s=s.heartbeat_s, election_min_s=s.election_min_s, election_max_s=s.election_max_s),
            on_role_change=self._role_changed,
            on_members=self._members_changed,
            on_read_state=self._shared_barrier.publish,
            on_opened=(lambda: None) if s.dev else self._note_start,
            starts=self._incarnation.starts,
            lineage=() if s.dev else self._incarnation.lineage,
            reached=self._incarnation.place,
            on_position=(lambda _place: None) if s.dev else self._note_place,
            fail_stop=self._fail,
            on_log_lost=self._refused,
            retire=self._retire,
        )
        if any(m.id == self._identity.node_id and not m.votes for m in members):
            # This server joined later. Replaying the log activates older configurations, whose servers may be gone. So
            # also accept the servers that admitted it, until `rediscovery.py` finds that the configuration is current.
            raft.introduce(members)
        tuning.disable_automatic_collection()
        try:
            await raft.start()
        except RostraError as e:
            hint = recovery_hint(self._identity.node_id, s.node_name, self._directory)
            log.err("cannot start: this server's Raft log is unusable", reason=e.message, hint=hint)
            self._exit(EXIT_DAMAGED)
            return
        except OSError as e:
            log.err("cannot start: this server's Raft log cannot be opened", reason=describe_os_error(e))
            self._exit(EXIT_CANNOT)
            return
        self._raft = self.node.raft = raft
        self.node.replayed.set()
        self._follow_servers()
        self._tasks.supervise("compare clocks", lambda: self._clock_monitor.keep_comparing(raft))
        self._tasks.supervise("save the time", self._clock_monitor.keep_saving)
        self._tasks.supervise("health guard", lambda: keep_guard(self.node))
        self._tasks.supervise("audit log upkeep", self._audit.keep)
        self._tasks.supervise("write the health history", self._recorder.keep_writing)
        self._tasks.supervise("copy the health history", self._recorder.keep_copying)
        self._leader.start(self._tasks)
        self._tasks.start("wait for the first leader", self._startup.run())
        self._tasks.supervise("migration", self._migrations.keep)
        self._tasks.supervise("autopilot", self._autopilot.run)
        if self._owns_process:
            self._tasks.supervise("garbage collection", tuning.collect_young_objects)
            self._tasks.supervise("leak collection", lambda: tuning.collect_leaks(self._rows, self._step_down))
        for name, task in self._federation.tasks.items():
            self._tasks.supervise(name, task)
        rediscovery = self._rediscovery = Rediscovery(
            self.node,
            raft,
            self._peers,
            host=s.advertise,
            port=self.rpc_port,
            candidates=self._candidates,
            join_request=lambda: {**self._bootstrap.join_request(), **self._roster.introduction()},
            ask=self._call_bootstrap,
            moved=self._roster.moved,
            introduce=self._introduce,
            accept_introduction=self._roster.accept_introduction,
        )
        self._tasks.supervise("server rediscovery", rediscovery.run)

    # -- who the servers are ------------------------------------------------------------------------------------

    def _members_changed(self, members: Members) -> None:
        """Update the connections to other servers after the Raft configuration has changed."""
        if self._tasks.stopped:
            return
        me = self._identity.node_id
        if any(m.id == me for m in self._members) and not any(m.id == me for m in members):
            log.warn("this server was removed from the cluster; it keeps its data and is now inactive")
        self._members = members
        self._follow_servers()

    def _introduce(self, members: Members) -> None:
        """Accept Raft messages from `members`, which another server has reported as the cluster's current servers.

        This does not change the Raft configuration, which comes only from the Raft log. It is needed because this
        server's log may be too old to list the current leader.
        """
        for member in members:
            self._peers.hear_say(member.id, member.host, member.port)
        if self._raft is not None:
            self._raft.introduce(members)  # calls `_members_changed`

    def _follow_servers(self) -> None:
        ids = {m.id for m in self._members}
        keys = {m.key_hash for m in self._members}
        heard = self._raft.accepted_peers if self._raft is not None else ()
        introduced = [m for m in heard if m.id not in ids and m.key_hash not in keys]
        servers = (*self._members, *introduced)
        self._server_ids.clear()
        self._server_ids.update({m.key_hash: m.id for m in self._members})
        # Introduced servers may only exchange Raft messages, without a vote. No other protocol treats them as servers.
        self._introduced_ids.clear()
        self._introduced_ids.update({m.key_hash: m.id for m in introduced})
        if self._raft is not None:
            self._peers.follow(servers)
        self._endpoint.drop_removed_servers()

    def _met(self, server_id: str, said: dict[str, object]) -> None:
        """Record the address, version and LAN port in the hello of a server that has connected."""
        host = said.get("address")
        port = said.get("rpc_port")
        if isinstance(host, str) and 0 < len(host) <= 253 and type(port) is int and 0 < port < 65536:
            self._peers.hint(server_id, host, port)
        self._roster.note_version(server_id, said)
        self._roster.note_serf_port(server_id, said)

    def _follow_node_keys(self, effects: Effects) -> None:
        """Disconnect the nodes that were removed, whose key was revoked, or whose name went to another key."""
        if not may_include(effects, _KEY_EFFECTS):
            return  # most batches have only the effects of sessions
        for effect in effects:
            if isinstance(effect, NameBound):
                self._enrolment.bound(effect.name, effect.key_hash, effect.previous_key_hash, effect.at_ms)
                self._agents.close_displaced(effect.name, effect.key_hash)
            elif isinstance(effect, MemberRemoved):
                self._agents.close_removed(effect.name)
            elif isinstance(effect, KeyRevoked):
                self._endpoint.cut_off(effect.key_hash)
            elif isinstance(effect, SnapshotAdopted):
                self._agents.close_all_displaced(self.node.store.tables.members.rows)
                self._endpoint.cut_off_revoked()

    def _recheck_node_keys(self, effects: Effects) -> None:
        if may_include(effects, _KEY_EFFECTS):
            self._endpoint.disconnect_clients()

    def _follow_trust(self, effects: Effects) -> None:
        if may_include(effects, {TrustChanged}):
            self._own_certificate.trust_changed()
        if may_include(effects, {JoinTokensChanged}):
            self._follow_join_tokens()

    def _follow_join_tokens(self) -> None:
        """Make the TLS listener accept the current join tokens and link tokens.

        Recently expired tokens also pass the handshake, so that a node with such a token can be told that it has
        expired.
        """
        since_ms = self.node.trusted_clock.read().earliest_ms - EXPIRED_JOIN_TOKEN_MS
        tables = self.node.store.tables
        cas = "".join(row.ca_pem for row in tables.join_tokens.rows.values() if row.expires_ms > since_ms)
        cas += "".join(row.ca_pem for row in tables.link_tokens.rows.values() if row.expires_ms > since_ms)
        is_following = self._pending_cas is not None
        self._pending_cas = cas
        if not is_following and not self._tasks.stopped:
            self._spawn(retry("join tokens", self._load_join_token_cas))

    async def _load_join_token_cas(self) -> None:
        while (cas := self._pending_cas) is not None:
            await asyncio.to_thread(self._identity.set_join_token_cas, cas)
            if self._pending_cas is cas:
                self._pending_cas = None

    def _greeted(self, kind: str, args: dict[str, object], peer: Peer) -> dict[str, object]:
        if kind == JOIN:
            if self._bootstrap.committed is None:  # a cluster may be looking for the server that had this address
                self._bootstrap.handle(HELLO, args, peer.key_hash)
            return self._roster.answer_join(args, peer)
        return self._bootstrap.handle(kind, args, peer.key_hash)

    def _role_changed(self, is_leader: bool, leader_id: str | None, term: int) -> None:
        # the leader may be an introduced server
        heard = self._raft.accepted_peers if self._raft is not None else self._members
        name = next((m.name for m in heard if m.id == leader_id), "")
        log.info("leadership", leader=name or "none", term=term, mine=is_leader)
        self.node.role_changed(is_leader, leader_id, term)
        self._leader.role_changed()

    def _accept_raft(self, server_id: str, connection: FrameConnection) -> None:
        if self._raft is None:
            connection.abort("not ready")
        else:
            self._raft.accept(server_id, connection)

    # -- who is here ------------------------------------------------------------------------------------------

    def _about(self) -> dict[str, object]:
        s = self.settings
        return {
            "name": s.node_name,
            "node_id": self._identity.node_id,
            "cluster": self.node.cluster_id,
            "datacenter": s.datacenter,
            "version": s.version,
            "address": s.advertise,
            "process": self._process_id,
            "rpc_port": self.rpc_port,
            "serf_port": s.serf_port,
            TELLS_TIME: True,
            **self.node.level.hello_fields(),
        }

    def _servers(self) -> list[ListedServer]:
        return [
            ListedServer(id=m.id, name=m.name, host=m.host, port=m.port, key_hash=m.key_hash, suffrage=m.suffrage)
            for m in self._members
        ]

    def learn(self, addresses: list[str]) -> bool:
        """Record discovered server addresses. Return whether discovery should continue, because servers are still
        missing.
        """
        self._found = list(dict.fromkeys([*addresses, *self._found]))[:FOUND_MAX]
        return self._rediscovery is None or self._rediscovery.misses_others()

    def _candidates(self) -> list[str]:
        return [*self.settings.candidates, *self._found]

    async def _call_bootstrap(self, address: str, kind: str, args: dict[str, object]) -> tuple[dict[str, object], str]:
        host, _, port = address.rpartition(":")
        connection, answer, key_hash = await dial(
            host.strip("[]"),
            int(port),
            self._identity.client_context(),
            hello("bootstrap", **self._about()),
            key_hash=None,
            timeout_s=GREETING_S,
        )
        try:
            client = RpcClient(connection, answer)
            connection.on_frame = client.on_frame
            connection.on_lost = client.on_lost
            return await client.call(kind, args), key_hash
        finally:
            connection.close()

    def metrics(self, tables: Tables) -> dict[str, object]:
        steps = self._steps.seen
        found = measured(self.node, tables, self._endpoint, self._autopilot, steps, self._resolving, self._started)
        samples = [tuple(sample) for source in self._federation.metrics for sample in source()]
        samples += [tuple(sample) for source in self._federation.state_metrics for sample in source(tables)]
        if samples:
            found["federation"] = samples
        return found | {"suspects": self._leader.suspects}


def remove_stale(where: Path) -> None:
    """Remove the directories that this user's killed development servers left behind."""
    for directory in where.glob(f"{DEV_PREFIX}*"):
        try:
            about = directory.lstat()
            if (
                not stat.S_ISDIR(about.st_mode)
                or about.st_uid != os.geteuid()
                or time.time() - about.st_mtime < STALE_S
            ):
                continue
            if (directory / "server").exists():
                DataDirectory.lock(directory / "server").release()  # raises if its server is still running
            shutil.rmtree(directory, ignore_errors=True)
        except (OSError, RostraError):
            continue


@contextlib.contextmanager
def _refusing() -> Iterator[None]:
    """Turn any RostraError in the block into UnusableData."""
    try:
        yield
    except RostraError as e:
        raise UnusableData(e.message) from None


async def serve(
    settings: ServerSettings, ready: Callable[[dict[str, object]], None], stop: asyncio.Event, *, is_child: bool
) -> None:
    server = Server(settings, stop.set, owns_process=True)
    try:
        ready({"ready": await server.start()})
        await stop.wait()
        systemd.stopping()
        if not is_child:  # a child stops with its agent, which does not wait that long
            await server.prepare_restart()
    finally:
        with contextlib.suppress(AttributeError):
            await server.stop()


def run(
    settings: ServerSettings,
    ready: Callable[[dict[str, object]], None],
    watch: Callable[[Callable[[], object]], object] | None,
    watch_address: Callable[[Callable[[], None]], Coroutine[object, object, None]] | None = None,
) -> int:
    """Run a server until it is told to stop, and return the exit status.

    SIGTERM always stops the server. If the server is the agent's child process, `watch` registers a callback that stops
    the server when the agent is gone. If `watch` is None, SIGINT also stops the server. `ready` is called with the
    readiness message or the startup error. `watch_address(restart)` runs beside the server, and may restart it
    in place.
    """
    log_queue.protect_streams()
    logging.configure(settings.log_level, as_json=settings.log_json)
    open_outputs(LogOutputs(**settings.log_outputs or {}))
    exit_on_thread_crash()
    tuning.end_imports()
    tuning.shorten_thread_switch_interval()
    core_dumps.disable()
    hide_watch_keys(os.urandom(16))
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))

    async def main() -> None:
        stop = asyncio.Event()
        loop = asyncio.get_running_loop()
        report_callback_errors()
        is_signalled = False

        def stop_by_signal() -> None:
            nonlocal is_signalled
            is_signalled = True
            stop.set()

        loop.add_signal_handler(signal.SIGTERM, stop_by_signal)
        signal.signal(signal.SIGHUP, signal.SIG_IGN)  # the host's agent reloads the configuration and passes it on
        if watch is None:
            loop.add_signal_handler(signal.SIGINT, stop_by_signal)
        else:
            watch(lambda: loop.call_soon_threadsafe(stop.set))
        async with Tasks("server") as tasks:
            if watch_address is not None:
                tasks.supervise("watch this host's address", partial(watch_address, stop.set))
            await serve(settings, ready, stop, is_child=watch is not None)
        if watch_address is not None and not is_signalled:
            reexec({})

    try:
        event_loop.run(main(), use_uvloop=True)
    except RostraError as e:
        ready({"error": e.to_wire()})
        return EXIT_DAMAGED if isinstance(e, UnusableData) else EXIT_CANNOT
    except OSError as e:
        ready({"error": ["conflict", f"the server process cannot start: {describe_os_error(e)}"]})
        return EXIT_CANNOT
    return 0


def main_child() -> NoReturn:
    """Run as the agent's child process. The settings arrive, and readiness is reported, on the lifeline socket to the
    agent.
    """
    from rostra.runtime.lifeline import FLAG, Lifeline, LifelineClosed

    lifeline = Lifeline(int(sys.argv[sys.argv.index(FLAG) + 1]))
    try:
        settings = ServerSettings.from_map(lifeline.receive())
    except LifelineClosed:  # the agent was stopped while both were starting
        sys.exit(0)
    sys.exit(run(settings, lifeline.send, lambda on_end: lifeline.watch(on_end, grace_s=1.0)))
