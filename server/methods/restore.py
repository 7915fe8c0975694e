"""Restores a snapshot into the running cluster, after comparing it with the current ACLs, entries and intentions."""

import uuid
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import msgpack
from msgspec.structs import replace

from rostra.runtime.concurrency.slices import each_in_slices
from rostra.runtime.observability.log import get
from rostra.runtime.tls.secret import Secret
from rostra.server.backup.dump import LOST_WRITES_MAX, DumpReader
from rostra.server.ca.seal_keys import SealKeys
from rostra.server.federation.replication.comparison import (
    differences,
    limited,
    listed,
    name_of,
    pairs_between,
)
from rostra.server.federation.replication.protocol import Rows
from rostra.server.methods.restore_revocations import Revocations
from rostra.server.methods.restore_tokens import token_losses
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import acl_write, handle_stream, method_table
from rostra.server.state.federation.lineage import last_replicated_change
from rostra.server.state.federation.primary import followed, has_reached_primary, secondaries
from rostra.server.state.federation.replication import REPLICATED, is_replicated, table_of
from rostra.server.state.tables import Tables
from rostra.server.state.transfer.restore import DropStagedState, ReplaceState, StageState, keeps_replicated
from rostra.wire.archive import STATE_BYTES_MAX
from rostra.wire.caller import Caller
from rostra.wire.conventions.site_changes import SiteChanges
from rostra.wire.errors import BadRequest, Conflict, RostraError, TooLarge
from rostra.wire.methods.backup import SNAPSHOT_PREVIEW, SNAPSHOT_RESTORE, Restored, RestorePreview, RestoreRequest
from rostra.wire.rpc import ServedBytes

log = get("server")

#: The tables that decide who may do what, by their attribute of `Tables`.
_COMPARED = ("policies", "roles", "tokens", "methods", "bindings", "intentions", "peer_intentions", "entries")
#: A write between the comparison and the replacement causes another comparison, up to this many in all.
COMPARISONS_MAX = 10
#: The number of services and agents without a token that a preview lists.
TOKEN_LOSSES_MAX = 1024


class Restores:
    """The handlers of a restore and its preview. `secrets` are the cluster secrets, which open a snapshot's keys."""

    def __init__(self, node: ServerNode, keys: SealKeys, secrets: Sequence[Secret]) -> None:
        self._node = node
        self._keys = keys
        self._secrets = secrets
        # A snapshot contains all tokens, so restoring one grants every permission.
        self.table = method_table(
            handle_stream(SNAPSHOT_RESTORE, self._restore, acl_write),
            handle_stream(SNAPSHOT_PREVIEW, self._preview, acl_write),
        )

    async def _preview(
        self, peer: Peer, args: RestoreRequest, caller: Caller | None, stream: ServedBytes
    ) -> RestorePreview:
        node = self._node
        saved = await node.read(_SavedRows, once=True)
        async for chunk in _chunks(stream, self._reader(args, None)):
            saved.add(chunk)
        await node.barrier("default")
        comparison = await node.read(partial(_Comparison, node, saved), once=True)
        sites = await comparison.sites()
        losses = await token_losses(node, await comparison.acls_afterwards())
        revoked = await comparison.revoked(is_ours=args["cluster_id"] == node.store.cluster_id)
        await stream.authorize()
        return {
            "sites": sites,
            "needs_force": comparison.is_guarded and bool(sites),
            "kept": comparison.kept,
            "revoked": revoked,
            "token_losses": losses[:TOKEN_LOSSES_MAX],
            "token_loss_count": len(losses),
        }

    async def _restore(self, peer: Peer, args: RestoreRequest, caller: Caller | None, stream: ServedBytes) -> Restored:
        """Validate the uploaded dump and stage it in the Raft log. A final entry then replaces the state at once."""
        node = self._node
        reader = self._reader(args, self._secrets)
        if self._secrets and not {"ca", "acl"} <= set(args["keep"]):
            reader.for_the_log = await self._keys.sealer()
        upload = str(uuid.uuid4())
        saved = await node.read(_SavedRows, once=True)
        chunks = index = 0
        try:
            async for chunk in _chunks(stream, reader):
                chunks += 1
                if not await node.own_write(StageState(upload, chunks - 1, chunk)):
                    raise BadRequest("the state cannot be read: nothing was replaced")
                saved.add(chunk)
            if reader.has_lost_token_key:
                log.warn("the snapshot's token secrets open only with its cluster's `encrypt`; they cannot be shown")
            is_ours = args["cluster_id"] == node.store.cluster_id
            command = ReplaceState(upload, chunks, 0 if is_ours else reader.index + LOST_WRITES_MAX)
            reply = await self._replace(command, saved, args)
            index = reply["index"]
        finally:
            if chunks and not index:
                with suppress(RostraError):  # otherwise the leader drops it later
                    await node.own_write(DropStagedState(upload), hold_s=2)
        return reply

    def _reader(self, args: RestoreRequest, secrets: Sequence[Secret] | None) -> DumpReader:
        level = self._node.level
        if args["level"] > level.in_force:
            raise level.too_early("this snapshot", args["level"])
        return DumpReader(level.in_force, args["keep"], secrets)

    async def _replace(self, command: ReplaceState, saved: _SavedRows, args: RestoreRequest) -> Restored:
        """Replace the state, unless that needs `force`."""
        node = self._node
        force = args.get("force") is True
        checks_revocations = args.get("check_revocations") is True and "acl" not in args["keep"]
        for _ in range(COMPARISONS_MAX):
            await node.barrier("default")
            comparison = await node.read(partial(_Comparison, node, saved), once=True)
            compared_at = last_replicated_change(node.tables)
            if comparison.is_guarded and not force:
                if sites := await comparison.sites():
                    return {"index": 0, "sites": sites}
                if index := await node.own_write(replace(command, compared_at=compared_at)):
                    return {"index": index, "sites": []}
                continue
            if force or not checks_revocations:
                compared_at = 0
            elif revoked := await comparison.revoked(is_ours=args["cluster_id"] == node.store.cluster_id):
                return {"index": 0, "sites": [], "revoked": revoked}
            if index := await node.own_write(
                replace(command, compared_at=compared_at, followers=comparison.secondaries)
            ):
                with suppress(RostraError):
                    await node.at_least(index)
                sites = await comparison.sites()  # of the replaced tables, which now have every last write
                return {"index": index, "sites": sites}
        raise Conflict("nothing was restored: ACLs kept changing during the comparison. Try again, or use -force")


async def _chunks(stream: ServedBytes, reader: DumpReader) -> AsyncIterator[bytes]:
    """Yield the validated chunks of an upload. Raises BadRequest or TooLarge."""
    size = 0
    while (data := await stream.take_bytes()) is not None:
        size += len(data)
        if size > STATE_BYTES_MAX:
            raise TooLarge(f"a state of more than {STATE_BYTES_MAX >> 20} MiB")
        for chunk in reader.feed(data):
            yield chunk
    reader.finish()


class _SavedRows:
    """Collects a snapshot's rows of the compared tables."""

    def __init__(self, tables: Tables) -> None:
        names = (*_COMPARED, "suspended_tokens", "acl")
        self._tables = {table_of(tables, name).name: (name, table_of(tables, name)) for name in names}
        self._rows: dict[str, dict[Any, Any]] = {name: {} for name in names}

    def add(self, chunk: bytes) -> None:
        stored_name, *rest = msgpack.unpackb(chunk, use_list=False)
        if stored_name in self._tables:
            name, table = self._tables[stored_name]
            assert table.make is not None
            assert table.key is not None
            for fields in rest[0]:
                row = table.make(*fields)
                self._rows[name][table.key(row)] = row

    def restored(self) -> Rows:
        """Return the tables that the restore replaces. It keeps a part of which the upload has no rows."""
        parts = {table.part for name, table in self._tables.values() if self._rows[name]}
        return {name: self._rows[name] for name, table in self._tables.values() if table.part in ("", *parts)}


class _Comparison:
    """Compares a snapshot with the tables that are current when this object is created."""

    def __init__(self, node: ServerNode, saved: _SavedRows, tables: Tables) -> None:
        self._node = node
        self._saved = dict(saved.restored())
        self._suspended = self._saved.pop("suspended_tokens", {})
        self._acl = self._saved.pop("acl", {}).get("")
        self._current = {name: table_of(tables, name).rows for name in self._saved}
        self.secondaries = () if followed(tables) else tuple(secondaries(tables))
        #: The primary whose data the restore leaves as it is, or "".
        self.kept = followed(tables) if keeps_replicated(tables) else ""
        #: True if every difference needs `force`. In a cluster on its own, only `check_revocations` refuses some.
        self.is_guarded = bool(self.secondaries) or has_reached_primary(tables)

    async def sites(self) -> list[SiteChanges]:
        """List the changes of each site that has any."""
        current = await self._node.read(
            lambda _: {name: rows.copy() for name, rows in self._current.items()}, once=True
        )
        now_ms = self._node.wall_ms()
        local = await differences(pairs_between(current, self._saved, _is_local), now_ms)
        shared = [] if self.kept else await differences(pairs_between(current, self._saved, _is_shared), now_ms)
        here = await listed(self._node.datacenter, [*local, *shared])
        elsewhere = await listed("", shared)
        sites = [here, *(elsewhere._replace(datacenter=name) for name in self.secondaries)]
        return [site for site in sites if not site.is_empty]

    async def revoked(self, *, is_ours: bool) -> list[str]:
        """Name the deleted or changed tokens, roles and policies that would come back."""
        restored = await self.acls_afterwards()
        revocations = await self._node.read(partial(Revocations, is_ours=is_ours), once=True)
        undone = await revocations.undone_by(restored, self._acl, self._node.wall_ms())
        return limited([f"{name_of(row)} ({change})" async for row, change in each_in_slices(undone)])

    async def acls_afterwards(self) -> Rows:
        """Return the tokens, roles and policies as they would be after the restore, or {} if it keeps them all."""
        if "tokens" not in self._saved:
            return {}
        rows = {name: self._saved[name] for name in ("tokens", "roles", "policies")}
        if self.kept:
            current = await self._node.read(lambda _: {name: self._current[name].copy() for name in rows}, once=True)
            tokens = {key: row async for key, row in each_in_slices(rows["tokens"].items()) if row.is_local}
            tokens |= {key: row async for key, row in each_in_slices(current["tokens"].items()) if not row.is_local}
            rows = current | {"tokens": tokens}
        return rows | {"suspended_tokens": self._suspended}


def _is_shared(name: str, key: Any, row: object) -> bool:
    return name in REPLICATED and is_replicated(name, key, row)


def _is_local(name: str, key: Any, row: object) -> bool:
    return not _is_shared(name, key, row)
