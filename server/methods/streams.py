"""Handlers with byte streams: following the process log and telemetry, and saving snapshots."""

import asyncio
import time
from collections.abc import Sequence
from contextlib import nullcontext

from rostra import __version__
from rostra.acl.authorizer import Authorizer
from rostra.mesh.kinds.telemetry import OF_ALL
from rostra.runtime.concurrency.slices import next_slice
from rostra.runtime.observability.log_lines import LogLines, follow_log
from rostra.runtime.tls.secret import Secret
from rostra.server.backup.dump import CA_TABLES, sealed
from rostra.server.backup.recovery_data import with_recovery_data
from rostra.server.ca.seal_keys import SealKeys
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import Arguments, acl_write, handle_stream, method_table
from rostra.server.state.access.acl import TOKEN_KEY
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.rows import RootRow
from rostra.server.state.engine.snapshot import Dump
from rostra.server.state.mesh.authority import signing_key_name
from rostra.server.state.mesh.config_entry import find_entry
from rostra.wire.caller import Caller
from rostra.wire.methods.backup import SNAPSHOT_SAVE, SaveRequest
from rostra.wire.methods.status import SERVER_LOG, SERVER_TELEMETRY, LogLevel, LogSettings
from rostra.wire.rpc import ServedBytes
from rostra.wire.transport.frames import pack

#: Copying the tables blocks the state machine. The next snapshot waits this many times as long as the last copy took.
COPIES_APART = 20


def _is_exported(can: Authorizer, tables: Lookups, args: Arguments) -> bool:
    """Authorize a request to stream this server's logs or traces for export.

    No token is needed if the telemetry config entry enables that export, because the entry's author has authorized it.
    Otherwise the caller needs mesh:write.
    """
    entry = find_entry(tables, OF_ALL) or {}
    return can.mesh_write() or bool(entry.get("Logs" if args.get("level") else "Tracing", {}).get("Enabled"))


class Streams:
    """Handlers for logs and snapshots. `secrets` are the cluster secrets, which seal private keys in snapshots."""

    def __init__(self, node: ServerNode, keys: SealKeys, secrets: Sequence[Secret]) -> None:
        self._node = node
        self._keys = keys
        self._secrets = secrets
        self._may_copy = asyncio.Semaphore()
        self.table = method_table(
            handle_stream(SERVER_LOG, self.follow_log, self._agent_read),
            handle_stream(SERVER_TELEMETRY, self.follow_telemetry, _is_exported),
            handle_stream(SNAPSHOT_SAVE, self.save, acl_write),  # a snapshot has every key and token
        )

    def _agent_read(self, can: Authorizer, tables: Lookups, args: Arguments) -> bool:
        return can.agent_read(self._node.name)

    async def follow_log(self, peer: Peer, args: LogSettings, caller: Caller | None, stream: ServedBytes) -> None:
        with follow_log(str(args["level"]), as_json=args["as_json"] is True) as lines:
            while True:
                await stream.send_bytes(await lines.take())

    async def follow_telemetry(self, peer: Peer, args: LogLevel, caller: Caller | None, stream: ServedBytes) -> None:
        with follow_log(str(args["level"]), as_json=True) if args["level"] else nullcontext(LogLines()) as lines:
            self._node.spans.listeners.append(lines.add)
            try:
                while True:
                    await stream.send_bytes(await lines.take())
            finally:
                self._node.spans.listeners.remove(lines.add)

    async def save(self, peer: Peer, args: SaveRequest, caller: Caller | None, stream: ServedBytes) -> None:
        node = self._node
        await node.barrier(str(args["mode"]))
        await self._may_copy.acquire()
        began: list[float] = []
        try:
            dump = await node.dump(on_start=lambda: began.append(time.monotonic()))
        finally:
            apart_s = COPIES_APART * (time.monotonic() - began[0]) if began else 0
            asyncio.get_running_loop().call_later(apart_s, self._may_copy.release)
        dump = await self._for_export(dump)
        size = 0  # the archive's header needs it, and packing twice costs less than keeping the bytes
        for chunk in dump.chunks():
            size += len(chunk)
            await next_slice()
        known_leader, contact_ms = node.contact()
        about = {
            "at_index": dump.index,
            "term": node.raft.term if node.raft is not None else 0,
            "size": size,
            "level": node.level.in_force,
            "version": __version__,
            "datacenter": node.datacenter,
            "cluster_id": node.store.cluster_id,
            "known_leader": known_leader,
            "contact_ms": contact_ms,
        }
        await stream.send_bytes(pack(about))
        for chunk in dump.chunks():
            await stream.send_bytes(chunk)
            await next_slice()

    async def _for_export(self, dump: Dump) -> Dump:
        """Prepare a dump for export: re-encrypt its secrets with the cluster secret, and add the recovery data.

        Secrets that this server cannot decrypt are left out. If that includes the active root's signing key, the whole
        mesh CA is left out.
        """
        opened = await self._keys.opened(dump.rows["secrets"]) if self._secrets or dump.own_rows else {}
        is_whole = all(signing_key_name(RootRow(*row)) in opened for row in dump.rows["roots"] if RootRow(*row).active)
        keys = await self._keys.opened((TOKEN_KEY + key_id, key) for key_id, key in dump.rows["token-keys"])
        token_keys = [(name.removeprefix(TOKEN_KEY), key) for name, key in keys.items()]
        rows = {**dump.rows, "secrets": list(opened.items()), "token-keys": token_keys}
        public = sealed(Dump(dump.index, dump.history, rows), self._secrets, with_ca=is_whole)
        if not dump.own_rows:
            return public
        names = [*(CA_TABLES if is_whole else ()), *(("token-keys", "token-secrets") if token_keys else ())]
        private = {name: rows[name] for name in names}
        for name, own in dump.own_rows.items():
            private[name] = private.get(name, []) + own
        return await with_recovery_data(public, private)
