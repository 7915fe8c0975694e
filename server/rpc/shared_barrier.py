"""Publishes this server's reply to a read barrier in shared memory, so that its own agent needs no round trip.

The agent reads the record at any moment, even in the middle of a step of this event loop. So the record must be changed
*before* a fact that contradicts it can leave this process (rule SHARED in docs/internals/raft.md). The Raft log calls
`SharedBarrier.publish` at those points.

The memory is an anonymous file (memfd), whose descriptor the agent fetches from a Unix socket. A mapped file in the
data directory could block this loop on a slow disk, and end the process with SIGBUS on a full one.
"""

import asyncio
import mmap
import os
import secrets
import socket
import weakref
from contextlib import ExitStack, suppress
from pathlib import Path

from rostra.runtime.network.accept import accept
from rostra.runtime.observability import conditions
from rostra.runtime.observability.log import get
from rostra.runtime.process import syscalls
from rostra.server.node.server_node import ServerNode
from rostra.server.raft.elections import boottime_ns
from rostra.server.rpc.listeners import listen_locally, peer_process
from rostra.server.state.engine.effects import Effects, SnapshotAdopted
from rostra.server.state.tables import Tables
from rostra.wire.reads.barrier_record import NEVER, SIZE_BYTES, WITHDRAWN, BarrierRecord, greeting, pack_record

log = get("rpc")

#: How long a record is valid at most. A killed process cannot withdraw its record, so the next process waits this long.
RECORD_S = 0.1
_RECORD_NS = int(RECORD_S * 1e9)


class SharedBarrier:
    """The writing side of the barrier record. Create it only while holding the lock of the server's directory."""

    def __init__(self, node: ServerNode) -> None:
        self._node = node
        self._created_ns = boottime_ns()
        #: Identifies the record in the hello to the local agent. It is empty while there is no shared memory.
        self.record_id = ""
        self._memory: mmap.mmap | None = None
        self._resources = ExitStack()
        self._acl_version: object = None
        self._permissions_index = 0  # the state's index when `_acl_version` was first seen
        node.observers.add("barrier record", self._on_effects)

    def open(self, path: Path) -> bool:
        """Create the memory and listen at `path`. Return False if that fails; the agent then sends every barrier."""
        record_id = secrets.token_hex(16)
        try:
            with ExitStack() as resources:
                self._greeting = greeting(record_id)
                self._fd = syscalls.memfd_create("rostra-barrier", syscalls.MFD_CLOEXEC | syscalls.MFD_ALLOW_SEALING)
                resources.callback(os.close, self._fd)
                os.write(self._fd, WITHDRAWN)
                syscalls.forbid_shrinking(self._fd)  # a shorter file would cause SIGBUS
                memory = resources.enter_context(mmap.mmap(self._fd, SIZE_BYTES))
                self._listener = resources.enter_context(listen_locally(path))
                resources.callback(_remove, path)
                self._listener.setblocking(False)
                self._resources = resources.pop_all()
        except OSError as e:
            log.warn("cannot share memory with this host's agent; its reads will be slower", reason=str(e))
            return False
        self._memory = memory
        self.record_id = record_id
        return True

    def close(self) -> None:
        """Withdraw the record, and remove the socket."""
        if self._memory is not None:
            self._memory[:] = WITHDRAWN
        self._memory = None
        self.record_id = ""
        self._resources.close()

    async def serve(self) -> None:
        """Send the memory's descriptor to each process that may use the server's RPC socket, until cancelled."""
        while True:
            accepted, _ = await accept(self._listener)
            with accepted, suppress(OSError):  # the agent has hung up
                if peer_process(accepted).is_trusted:
                    socket.send_fds(accepted, [self._greeting], [self._fd])

    async def renew(self) -> None:
        """Renew the record until cancelled. This is needed only if the Raft log's own timer is too slow for that."""
        while True:
            self.publish()
            await asyncio.sleep(RECORD_S / 2)

    async def outlast_previous(self) -> None:
        """Wait until any record of this server's previous process has expired. Call this before starting the Raft log.

        A sole voter leads again at once, and the agent may not have noticed yet that the previous process is gone.
        """
        while (left_ns := self._created_ns + _RECORD_NS - boottime_ns()) > 0:
            await asyncio.sleep(left_ns / 1e9)

    def publish(self) -> None:
        """Make the record agree with the Raft log and the state. It is withdrawn while entries wait to be applied."""
        try:
            self._write_record()
        except Exception as error:  # without a record, the agent asks for each barrier
            conditions.report_defect("barrier record", error)
            if self._memory is not None:
                self._memory[:] = WITHDRAWN

    def _write_record(self) -> None:
        node = self._node
        memory = self._memory
        raft = node.raft
        if memory is None or raft is None:
            return
        if not raft.run_state.is_running or not raft.applied_all:
            memory[:] = WITHDRAWN
            return
        now_ns = boottime_ns()
        store = node.store
        acl_version = store.try_read(_acl_version)
        if acl_version is None or acl_version != self._acl_version:
            self._acl_version = acl_version
            self._permissions_index = store.index
        until_ns = now_ns + _RECORD_NS
        known_leader, contact_ms = node.contact()
        record = BarrierRecord(
            store.index,
            until_ns,
            min(until_ns, raft.lease_end_ns()),
            min(store.tables.ends[0][0], NEVER) if store.tables.ends else NEVER,
            NEVER if raft.is_leader else now_ns - contact_ms * 1_000_000,
            known_leader,
            self._permissions_index,
        )
        memory[:] = pack_record(record)

    def _on_effects(self, effects: Effects) -> None:
        if isinstance(effects[0], SnapshotAdopted):  # the state was replaced outside of a turn
            self.publish()


def _acl_version(tables: Tables) -> object:
    """Return a value that changes with any token's permissions, and when a snapshot replaces the tables."""
    return weakref.ref(tables), tables.acl_changes


def _remove(path: Path) -> None:
    with suppress(OSError):
        path.unlink()
