"""The RPC handler that reads the audit log, and the task that signs newly archived segments of it."""

import asyncio
import json
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from rostra.acl.authorizer import Authorizer
from rostra.runtime.concurrency.tasks import describe_os_error
from rostra.runtime.observability import conditions
from rostra.server.audit.read import signer
from rostra.server.audit.trail import DISK_REMEDY, Trail
from rostra.server.node.server_node import ServerNode
from rostra.server.raft.persistence.disk import delete
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import Arguments, handle_stream, method_table
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.outcomes import NAME_CHARS_MAX
from rostra.wire.caller import Caller
from rostra.wire.errors import Conflict, Internal, Timeout
from rostra.wire.methods import Done
from rostra.wire.methods.backup import AUDIT_READ, AUDIT_READ_RANGE, AuditQuery
from rostra.wire.rpc import ServedBytes

SEAL_EVERY_S = 60.0
#: Concurrent readers. Each is a subprocess.
READERS_MAX = 2
_PIECE_BYTES = 64 << 10
#: How long a query waits for the committed entries to be applied. It omits those that are not.
_APPLY_WAIT_S = 5.0
_ASKED = ("limit", "actor", "kind", "name", "outcome", "verify", "since_ms", "until_ms")


def _may_read(can: Authorizer, tables: Lookups, args: Arguments) -> bool:
    """Require operator:read and acl:read, because the audit log names every written object and every token."""
    return can.operator_read() and can.acl_read()


class Audit:
    """A server's audit log. `directory` is the data directory, or None in development mode, which keeps no audit log.

    The Raft log calls `retire` with each segment file that it no longer needs, and `retire` archives the file.
    """

    def __init__(self, node: ServerNode, directory: Path | None) -> None:
        self._node = node
        self._directory = directory
        self._trail = None
        self.retire: Callable[[Path], None] = delete
        if directory is not None:
            self._trail = Trail(directory / "server" / "audit", lambda data: signer(directory)(data), time.time)
            self.retire = self._trail.retire
        self._readers = asyncio.Semaphore(READERS_MAX)
        self.table = method_table(
            handle_stream(AUDIT_READ, self.read, _may_read), handle_stream(AUDIT_READ_RANGE, self.read, _may_read)
        )

    async def keep(self) -> None:
        """Periodically add newly archived segments to the signed hash chain, until cancelled."""
        while True:
            try:
                if self._trail is not None:
                    await asyncio.to_thread(self._trail.seal)
                conditions.clear("audit log")
            except OSError as e:
                problem = f"cannot sign or prune {self._directory}/server/audit: {describe_os_error(e)}"
                conditions.report("audit log", problem, DISK_REMEDY, is_critical=True)
            await asyncio.sleep(SEAL_EVERY_S)

    async def read(self, peer: Peer, args: AuditQuery, caller: Caller | None, stream: ServedBytes) -> Done:
        """Run `audit/read.py` in a subprocess and stream its output. Raises Conflict, Internal."""
        if self._directory is None:
            raise Conflict("a development server keeps no audit log")
        async with self._readers:
            query = await self._query(args)
            reader = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-m", "rostra.server.audit.read"), stdin=subprocess.PIPE, stdout=subprocess.PIPE
            )
            assert reader.stdin is not None
            assert reader.stdout is not None
            try:
                reader.stdin.write(query)
                reader.stdin.close()
                while piece := await reader.stdout.read(_PIECE_BYTES):
                    await stream.send_bytes(piece)
                if await reader.wait():
                    raise Internal("cannot read the audit log: see this server's process log for the reason")
            finally:
                if reader.returncode is None:
                    reader.kill()
                    await reader.wait()
        return ()

    async def _query(self, args: AuditQuery) -> bytes:
        """Return the subprocess's input: the query, and what only this process knows."""
        query: dict[str, object] = {name: value for name, value in args.items() if name in _ASKED}
        query |= {"directory": str(self._directory), "committed": 0}
        if (raft := self._node.raft) is not None:
            with suppress(Timeout):
                await raft.wait_applied(raft.commit_index, _APPLY_WAIT_S)
            query["committed"] = raft.applied_index
            query["unwritten"] = [(index, note.hex()) for index, note in raft.unwritten_notes]
        tokens = await self._node.read(lambda tables: list(tables.tokens.rows.values()))

        def encoded() -> bytes:
            query["descriptions"] = {token.accessor: token.description[:NAME_CHARS_MAX] for token in tokens}
            return "".join(json.JSONEncoder().iterencode(query)).encode()  # `dumps` would hold the GIL throughout

        return await asyncio.to_thread(encoded)
