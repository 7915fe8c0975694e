"""Handlers for the web UI: service summaries, disk space and the expiry of node certificates."""

import asyncio
import shutil
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path

from msgspec import Struct

from rostra.acl.authorizer import Authorizer
from rostra.runtime.concurrency.slices import in_slices
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.peer import peer_key_hash
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.fanout import call_servers
from rostra.server.rpc.method import (
    checked_by_handler,
    handle,
    handle_stream,
    method_table,
    operator_read,
)
from rostra.server.state.discovery.catalog import mesh_destination
from rostra.server.state.engine.rows import NODE_MAINTENANCE, SERVICE_MAINTENANCE, ServiceRow
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Conflict, NotFound
from rostra.wire.methods import Done
from rostra.wire.methods.members import NodeName
from rostra.wire.methods.status import UI_CERTIFICATE, UI_DISKS, UI_SERVICES, DisksRequest, SummaryRequest
from rostra.wire.rpc import RpcClient, ServedBytes
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.transport.frames import pack

ASK_S = 2.0
DIALS_MAX = 4
_AT_ONCE = 250
TAGS_MAX = 32


class _Service(Struct):
    health: int = 0  # 0 passing, 1 warning, 2 critical
    instances: int = 0
    passing: int = 0
    mesh: str = ""
    tags: tuple[str, ...] = ()
    maintenance: int = 0
    sources: tuple[str, ...] = ()

    def row(self, has_details: bool) -> tuple[object, ...]:
        details = (self.maintenance, self.sources) if has_details else ()
        return self.health, self.instances, self.passing, self.mesh, self.tags, *details


def _is_in_maintenance(failing: set[tuple[str, str]], row: ServiceRow) -> bool:
    """A sidecar fails together with its instance, so it is also in maintenance together with it."""
    instances = row.id, (row.proxy or {}).get("destination_service_id")
    checks = NODE_MAINTENANCE, *(f"{SERVICE_MAINTENANCE}{instance}" for instance in instances if instance)
    return any((row.node, check) in failing for check in checks)


class UiSummaries:
    def __init__(
        self,
        node: ServerNode,
        directory: Path,
        others: Callable[[], list[tuple[str, RpcClient]]],
        identity: NodeIdentity,
    ) -> None:
        self._node = node
        self._directory = directory
        self._others = others
        self._identity = identity
        self._dialling = asyncio.Semaphore(DIALS_MAX)
        self.table = method_table(
            handle(UI_CERTIFICATE, self.certificate, operator_read),
            handle_stream(UI_SERVICES, self.services, checked_by_handler),
            handle(UI_DISKS, self.disks, operator_read),
        )

    async def services(self, peer: Peer, args: SummaryRequest, caller: Caller | None, stream: ServedBytes) -> Done:
        has_details = bool(args.get("details"))
        totals = [0] * (5 if has_details else 4)
        found = await self._summaries(self._node.can(caller), has_tags=not args.get("totals"), has_details=has_details)
        async for names in in_slices(found, _AT_ONCE):
            some = [found[name] for name in names]
            if args.get("totals"):
                counts = [(1, s.health > 0, s.instances, s.passing, s.maintenance) for s in some]
                totals = [*map(sum, zip(totals, *counts))]
            else:
                rows = [(name, *s.row(has_details)) for name, s in zip(names, some)]
                await stream.send_bytes(pack(rows))
        if args.get("totals"):
            await stream.send_bytes(pack(totals))
        return ()

    async def _summaries(self, can: Authorizer, *, has_tags: bool, has_details: bool) -> dict[str, _Service]:
        """Summarize the readable services by name. A sidecar is not listed, but affects the health of its service."""
        tables = self._node.tables
        sees_node = cache(can.node_read)
        sees_service = cache(can.service_read)
        instances, failing = await self._node.read(
            lambda tables: ([*tables.services.rows.values()], set(tables.ailing))
        )
        ailing: dict[str, dict[str, int]] = {}  # by node, then by instance; "" is the node itself
        async for keys in in_slices(failing, _AT_ONCE):
            for check in filter(None, map(tables.checks.get, keys)):
                if check.status == "passing":
                    continue
                known = ailing.setdefault(check.node, {})
                known[check.service_id] = max(known.get(check.service_id, 0), 1 if check.status == "warning" else 2)
        found: dict[str, _Service] = {}
        async for rows in in_slices(instances, _AT_ONCE):
            for row in rows:
                if not (sees_node(row.node) and sees_service(row.name)):
                    continue
                is_sidecar = row.kind == "connect-proxy"
                on_node = ailing.get(row.node)
                name = mesh_destination(row) if is_sidecar else row.name
                one = found.get(name) or found.setdefault(name, _Service())
                if health := on_node and max(on_node.get("", 0), on_node.get(row.id, 0)):
                    if has_details and _is_in_maintenance(failing, row):
                        one.maintenance += not is_sidecar
                    else:
                        one.health = max(one.health, health)
                if row.kind or row.native:
                    one.mesh = "sidecar" if is_sidecar else row.kind or "native"
                if not is_sidecar:
                    one.instances += 1
                    one.passing += not health
                    if has_tags and row.tags != one.tags:
                        one.tags = tuple(sorted({*one.tags, *row.tags[:TAGS_MAX]}))[:TAGS_MAX]
                    if (source := row.meta.get("external-source")) and source not in one.sources:
                        one.sources = (*one.sources, source)[:TAGS_MAX]
        return found

    async def disks(self, peer: Peer, args: DisksRequest, caller: Caller | None) -> dict[str, tuple[int, int]]:
        found: dict[str, tuple[int, int]] = {}

        with suppress(OSError):
            usage = await asyncio.to_thread(shutil.disk_usage, self._directory)
            found[self._node.node_id] = usage.total, usage.free
        if not args.get("own"):
            for _, more in await call_servers(self._others(), UI_DISKS, {"own": True}, timeout_s=ASK_S):
                found.update(more)
        return found

    async def certificate(self, peer: Peer, args: NodeName, caller: Caller | None) -> int:
        """Return when a node's certificate expires, in ms since 1970.

        Servers do not store the expiry, so this method connects to the node and reads the certificate that the node
        presents.
        """
        if not isinstance(name := args.get("node"), str):
            raise BadRequest("the name of a node is missing")
        member = self._node.tables.members.get(name)
        if member is None or not self._node.can(caller).node_read(member.name):
            raise NotFound("no agent has this name")
        connection = FrameConnection()
        try:
            async with asyncio.timeout(2 * ASK_S), self._dialling:
                shown = await connection.dial(member.address, member.serf_port, self._identity.client_context())
            if peer_key_hash(shown) != member.key_hash:
                raise Conflict(f"a node other than {member.name} responds at its address")
            return 1000 * ssl.cert_time_to_seconds(str((shown.getpeercert() or {}).get("notAfter")))
        except OSError, ValueError:
            raise Conflict(f"{member.name} presents no valid certificate at port {member.serf_port}") from None
        finally:
            connection.abort("its certificate was seen")
