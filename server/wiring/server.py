"""Starts the parts of a server in dependency order, and stops them in reverse order.

data directory, identity, listeners  →  bootstrap or admission  →  Raft log and state  →  background tasks
"""

import asyncio
import contextlib
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from rostra.runtime.concurrency.tasks import (
    on_failure,
)
from rostra.runtime.observability import log_queue
from rostra.runtime.observability.loop_lag import LoopSteps
from rostra.runtime.process import systemd, tuning
from rostra.runtime.storage.damaged_files import write_expendable
from rostra.runtime.storage.data_directory import parse_socket_path
from rostra.server.ca.vault_tokens import keep_tokens
from rostra.server.leader.health_guard import keep_guard
from rostra.server.leader.token_expiry import end_expired_watches
from rostra.server.members.rediscovery import Rediscovery
from rostra.server.methods.metrics import measured
from rostra.server.raft.log import RaftLog
from rostra.server.rpc.endpoint import Endpoint
from rostra.server.rpc.listeners import listen, socket_path
from rostra.server.rpc.shared_barrier import RECORD_S
from rostra.server.settings import ServerSettings
from rostra.server.state.tables import Tables
from rostra.server.wiring.endpoint import build_endpoint
from rostra.server.wiring.host import Host, remove_stale
from rostra.server.wiring.lifetime import Lifetime
from rostra.server.wiring.node_keys import NodeKeys
from rostra.server.wiring.parts import Parts
from rostra.server.wiring.raft import RaftRunner
from rostra.server.wiring.trusted_cas import TrustedCas
from rostra.wire.errors import Conflict
from rostra.wire.reads.barrier_record import SOCKET_NAME


class Server:
    """One running server."""

    def __init__(
        self,
        settings: ServerSettings,
        *,
        exit: Callable[[int], object] = log_queue.exit_now,
        owns_process: bool = False,
    ) -> None:
        """Prepare a server. `exit` ends the process at once with an exit status.

        If it `owns_process`, the server also runs the process's garbage collections.
        """
        self.settings = settings
        self._owns_process = owns_process
        self.lifetime = Lifetime(exit)
        self._steps = LoopSteps()
        self._started = time.monotonic()

    async def start(self) -> dict[str, object]:
        """Start the listeners, and continue the startup in the background. Return the readiness message for the
        agent.
        """
        host = self.host = Host(self.settings)
        self.rpc_port = host.rpc_port
        self._build()
        if self.host.bootstrap.committed is not None:
            await self.parts.shared_barrier.outlast_previous()
        path = self._socket_path = open_listeners(host, self.lifetime, self.parts, self.endpoint)
        self._steps.start()
        self._start_tasks()
        return {
            "socket": str(path),
            "node_id": self.host.identity.node_id,
            "rpc_port": self.host.rpc_port,
            "pid": os.getpid(),
        }

    async def prepare_restart(self) -> None:
        """Shorten the next start, while this server still serves requests.

        The agent on this host uses no other server, so its requests wait until the Raft log has been replayed.
        """
        await self._raft.step_down()
        await self._raft.shorten_replay()

    async def stop(self) -> None:
        await self._raft.step_down()
        self.endpoint.hang_up()
        await self.lifetime.tasks.stop(1.0)
        self.endpoint.close()
        self.parts.shared_barrier.close()
        await self._raft.stop()
        await self.parts.recorder.close()
        remove_socket(self.host, self._socket_path)
        self.host.release()

    def learn(self, addresses: list[str]) -> bool:
        """Record discovered server addresses. Return whether servers are still missing."""
        return self.parts.candidates.learn(addresses)

    def metrics(self, tables: Tables) -> dict[str, object]:
        steps = self._steps.seen
        found = measured(
            self.node, tables, self.endpoint, self.parts.autopilot, steps, self.parts.resolving, self._started
        )
        samples = [tuple(sample) for source in self.parts.federation.metrics for sample in source()]
        samples += [tuple(sample) for source in self.parts.federation.state_metrics for sample in source(tables)]
        if samples:
            found["federation"] = samples
        return found | {"suspects": self.parts.leader.suspects}

    def _build(self) -> None:
        parts = self.parts = Parts(self.host, self.lifetime)
        self.node = parts.node
        self._raft = RaftRunner(self.host, self.lifetime, parts)
        self.endpoint = build_endpoint(self.host, self.lifetime, parts, self._raft, self.metrics)
        parts.servers.on_change.append(self.endpoint.drop_removed_servers)
        parts.federation.attach(self.endpoint.dispatcher)
        keys = NodeKeys(parts, self.endpoint)
        self.node.observers.add("node keys", keys.follow, fail_closed=keys.recheck)
        self._trusted_cas = TrustedCas(self.host, self.lifetime, parts)
        self.node.observers.add("trusted CAs", self._trusted_cas.follow)

    def _start_tasks(self) -> None:
        """Start the tasks that do not wait for the Raft log."""
        s = self.settings
        tasks = self.lifetime.tasks
        joining = tasks.start("join the cluster", self._join())
        on_failure(joining, lambda: self.lifetime.fail("the Raft log could not be started"))
        tasks.supervise("own certificate", self.parts.own_certificate.keep)
        tasks.supervise("mesh CA", self.parts.mesh_ca.keep)
        tasks.supervise("tokens for Vault", lambda: keep_tokens(self.node, self.parts.seal_keys, s.token_dirs))
        if s.acl_enabled:
            tasks.supervise("token secrets", self.parts.token_secrets.keep)
            tasks.supervise("watches of expired tokens", partial(end_expired_watches, self.node))
        if s.max_feature_level:
            tasks.supervise("report the held feature level", self.node.level.keep_reporting_hold)
        tasks.supervise("systemd watchdog", systemd.run_watchdog)
        if self.host.is_temporary:
            tasks.start("remove stale directories", asyncio.to_thread(remove_stale, self.host.directory.parent))

    async def _join(self) -> None:
        membership = self.host.bootstrap.committed
        if membership is None:
            membership = await self.host.bootstrap.run(
                self.parts.candidates.addresses, self.parts.candidates.call, is_enrolled=self.host.identity.is_enrolled
            )
        raft = await self._raft.start(membership)
        if raft is not None:
            self._start_raft_tasks(raft)
            self._start_rediscovery(raft)

    def _start_raft_tasks(self, raft: RaftLog) -> None:
        tasks = self.lifetime.tasks
        tasks.supervise("compare clocks", lambda: self.parts.clock_monitor.keep_comparing(raft))
        tasks.supervise("compare checksums", lambda: self._raft.divergence.run(raft))
        tasks.supervise("save the time", self.parts.clock_monitor.keep_saving)
        tasks.supervise("health guard", lambda: keep_guard(self.node))
        tasks.supervise("audit log upkeep", self.parts.audit.keep)
        tasks.supervise("write the health history", self.parts.recorder.keep_writing)
        tasks.supervise("copy the health history", self.parts.recorder.keep_copying)
        self.parts.leader.start(tasks)
        tasks.start("wait for the first leader", self.parts.startup.run())
        tasks.supervise("migration", self.parts.migrations.keep)
        tasks.supervise("autopilot", self.parts.autopilot.run)
        if self._owns_process:
            tasks.supervise("garbage collection", tuning.collect_young_objects)
            tasks.supervise("leak collection", lambda: tuning.collect_leaks(self._rows, self._raft.step_down))
        for name, task in self.parts.federation.tasks.items():
            tasks.supervise(name, task)

    def _start_rediscovery(self, raft: RaftLog) -> None:
        rediscovery = self.parts.candidates.rediscovery = Rediscovery(
            self.node,
            raft,
            self.parts.peers,
            host=self.settings.advertise,
            port=self.host.rpc_port,
            candidates=self.parts.candidates.addresses,
            join_request=lambda: {**self.host.bootstrap.join_request(), **self.parts.roster.introduction()},
            ask=self.parts.candidates.call,
            moved=self.parts.roster.moved,
            introduce=self.parts.servers.introduce,
            accept_introduction=self.parts.roster.accept_introduction,
        )
        self.lifetime.tasks.supervise("server rediscovery", rediscovery.run)

    def _rows(self) -> int:
        return len(self.node.watches) + self.node.tables.row_count()


# The listeners of a server: the RPC port, the WAN port, and the Unix sockets for the agent on its host.


def open_listeners(host: Host, lifetime: Lifetime, parts: Parts, endpoint: Endpoint) -> Path:
    """Start to accept connections. Return the path of the Unix socket for RPC."""
    s = host.settings
    directory = host.directory
    context = host.identity.server_context
    has_server = parts.peers.has_server
    endpoint.listen_tcp(host.listener, context, has_server, s.node_networks, s.wan_networks)
    if s.wan_port:
        with contextlib.suppress(Conflict):  # the port is optional: the RPC port serves the same
            wan_listener = listen(s.bind, s.wan_port)
            endpoint.listen_tcp(wan_listener, context, has_server, s.node_networks, s.wan_networks)
    path = socket_path(directory)
    if parts.shared_barrier.open(path.with_name(SOCKET_NAME)):
        lifetime.tasks.supervise("share the barrier record", parts.shared_barrier.serve)
        if s.heartbeat_s > RECORD_S:  # the Raft log renews the record twice per heartbeat interval
            lifetime.tasks.supervise("renew the barrier record", parts.shared_barrier.renew)
    endpoint.listen_unix(path, parts.shared_barrier.record_id)
    write_expendable(directory / "server" / "socket", os.fsencode(path), parse_socket_path)
    return path


def remove_socket(host: Host, path: Path) -> None:
    with contextlib.suppress(OSError):
        path.unlink()
        if path.parent != host.directory / "server":
            path.parent.rmdir()  # made for it alone, see socket_path


# Applies committed changes of node keys, CAs and join tokens to a server's connections and TLS listener.
