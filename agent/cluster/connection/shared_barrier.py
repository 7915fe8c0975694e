"""Answers read barriers from the record that the server process on this host publishes in shared memory.

`wire/reads/barrier_record.py` defines the record. Whenever the record cannot be used, the agent sends the barrier
instead.
"""

import mmap
import os
import socket
import time
from pathlib import Path

from msgspec import Struct

from rostra.agent.cluster.interface import Barrier, Mode
from rostra.runtime.network.accept import until_readable
from rostra.wire.reads.barrier_record import (
    NEVER,
    SIZE_BYTES,
    SOCKET_NAME,
    WITHDRAWN,
    BarrierRecord,
    greeting,
    read_record,
)

_GREETING_BYTES_MAX = 1024


class SharedBarrier(Struct, eq=False):
    """The reading side of one server process's barrier record."""

    _memory: mmap.mmap
    # The last copy of the memory, and what it means.
    _data: bytes = WITHDRAWN
    _record: BarrierRecord | None = None
    _barrier: Barrier | None = None

    def now(self, mode: Mode, reported_index: int, *, only_permissions: bool = False) -> Barrier | None:
        """Return the barrier that the server would reply now, or None if the server must be asked.

        `reported_index` is the index up to which this server has reported invalidations to the agent. With
        `only_permissions`, later writes are ignored unless they have changed the permissions of a token.
        """
        data = self._memory[:]
        if data != self._data:
            self._record = read_record(data)
            self._data = data
            self._barrier = None
        if self._record is None or mode == "consistent":
            return None
        index, stale_until_ns, default_until_ns, token_expiry_ms, heard_ns, known_leader, acl_index = self._record
        if index != reported_index and not (only_permissions and acl_index <= reported_index < index):
            return None
        now_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        if now_ns >= (default_until_ns if mode == "default" else stale_until_ns):
            return None
        if token_expiry_ms != NEVER and time.time() * 1000 >= token_expiry_ms:
            return None  # a barrier reports an expired token before a command removes it
        if heard_ns != NEVER:
            return Barrier(index, known_leader, (now_ns - heard_ns) // 1_000_000)
        if self._barrier is None:
            self._barrier = Barrier(index, known_leader, 0)
        return self._barrier


async def attach(rpc_socket: str, record_id: str) -> SharedBarrier:
    """Map the record of the server process that listens at `rpc_socket`, and that sent `record_id` in its hello.

    Raises OSError or ValueError. Waits for as long as the server process takes to respond.
    """
    expected = greeting(record_id)
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        connection.setblocking(False)
        connection.connect(str(Path(rpc_socket).with_name(SOCKET_NAME)))  # a Unix socket connects or fails at once
        await until_readable(connection)
        message, fds, _, _ = socket.recv_fds(connection, _GREETING_BYTES_MAX, 1)
    try:
        if not fds:
            raise ValueError("the server process sent no memory")
        if message != expected:
            raise ValueError("the memory belongs to another server process, or to one in another time namespace")
        return SharedBarrier(mmap.mmap(fds[0], SIZE_BYTES, access=mmap.ACCESS_READ))
    finally:
        for fd in fds:
            os.close(fd)
