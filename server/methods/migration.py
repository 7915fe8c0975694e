"""Handlers for a live migration from Consul. They import `server/migration/` only when a migration needs it.

`server/migration/__init__.py` defines the terms.
"""

import asyncio
import importlib
from collections.abc import Sequence
from typing import TYPE_CHECKING

from rostra.mesh.fields import Json
from rostra.server.ca.mesh_ca import MeshCa
from rostra.server.ca.node_certificates import bound_member
from rostra.server.ca.seal_keys import SealKeys
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import (
    by_node_key,
    checked_by_handler,
    handle,
    method_table,
    operator_and_acl_write,
    text_in,
)
from rostra.server.settings import ServerSettings
from rostra.server.state.engine.effects import Effects
from rostra.server.state.transfer.migration import current_migration
from rostra.wire.caller import Caller
from rostra.wire.methods import Done, NoArguments
from rostra.wire.methods.migration import (
    MIGRATION_REPORT,
    MIGRATION_STATUS,
    MIGRATION_STEP,
    STEP_S,
    HostReport,
    StepRequest,
    check_step,
)

if TYPE_CHECKING:
    from rostra.server.migration.service import MigrationService

_REPORT_LINES_MAX = 10
_LINE_CHARS_MAX = 400
_NOT_MIGRATING: Json = {
    "Phase": "none",
    "Home": "rostra",
    "Consul": (),
    "LagSeconds": None,
    "Keys": 0,
    "Sessions": 0,
    "Hosts": (),
    "HostsLeft": (),
    "Problems": (),
    "Bypassed": (),
    "NextStep": "",
}


class Migrations:
    def __init__(self, node: ServerNode, settings: ServerSettings, keys: SealKeys, mesh_ca: MeshCa) -> None:
        self._node = node
        self._parts = (node, settings, keys, mesh_ca)
        self._service: MigrationService | None = None
        self._may_have_begun = asyncio.Event()
        node.observers.add("migration", self._on_effects)
        self.table = method_table(
            handle(MIGRATION_STATUS, self.status, checked_by_handler),
            handle(MIGRATION_STEP, self.step, operator_and_acl_write),
            handle(MIGRATION_REPORT, self.report, by_node_key),
        )

    def _on_effects(self, effects: Effects) -> None:
        if self._node.tables.migration.rows:
            self._may_have_begun.set()

    async def keep(self) -> None:
        while True:
            self._may_have_begun.clear()
            if self._node.tables.migration.rows:
                await (await self._loaded()).run()
            await self._may_have_begun.wait()

    async def _loaded(self) -> MigrationService:
        if self._service is None:
            # In a thread, because the import of aiohttp would delay the heartbeats.
            module = await asyncio.to_thread(importlib.import_module, "rostra.server.migration.service")
            self._service = self._service or module.MigrationService(*self._parts)
        return self._service

    async def status(self, peer: Peer, args: NoArguments, caller: Caller | None) -> Json:
        """Anyone may learn that there is no migration, so that `rostra doctor` needs no further permission then."""
        node = self._node

        async def describe() -> Json:
            return (await self._loaded()).status() if node.tables.migration.rows else _NOT_MIGRATING

        await node.barrier("default")
        if not node.tables.migration.rows:
            return _NOT_MIGRATING
        if not (can := node.can(caller)).operator_read():
            raise node.refused(caller, can, lambda can: can.operator_read(), "")
        return await node.forwarder.call(MIGRATION_STATUS, {}, caller, describe, timeout_s=5.0)

    async def step(self, peer: Peer, args: StepRequest, caller: Caller | None) -> Json:
        check_step(args)

        async def run() -> Json:
            await self._node.barrier("default")
            return await (await self._loaded()).step(args, caller.token if caller else "")

        return await self._node.forwarder.call(MIGRATION_STEP, args, caller, run, timeout_s=STEP_S)

    async def report(self, peer: Peer, args: HostReport, caller: Caller | None) -> Done:
        node = self._node
        if peer.local:
            name = node.name
        else:
            name = text_in(args, "node", 255) if peer.role == "server" else bound_member(node, peer).name
        report = HostReport(
            node=name,
            attached=bool(args["attached"]),
            fronted=bool(args["fronted"]),
            acknowledged=int(args["acknowledged"]),
            compared=int(args["compared"]),
            problems=_limited(args["problems"]),
            differences=_limited(args["differences"]),
            consul_sidecars=_limited(args["consul_sidecars"]),
        )

        async def record() -> Done:
            await node.barrier("default")
            if report["attached"] or node.tables.migration.rows:
                current_migration(node.tables)
                await (await self._loaded()).coordinator().hosts.report(name.lower(), report)
            return ()

        return await node.forwarder.call(MIGRATION_REPORT, report, caller, record, timeout_s=2.0)


def _limited(lines: Sequence[str]) -> list[str]:
    return [str(line)[:_LINE_CHARS_MAX] for line in lines[:_REPORT_LINES_MAX]]
