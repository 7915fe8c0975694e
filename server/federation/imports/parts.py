"""Builds both ends of imports for one server, and keeps one importer per link while this server leads."""

import asyncio
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from rostra.acl.authorizer import Authorizer
from rostra.mesh.kinds.parts import can_be_service
from rostra.runtime.concurrency.tasks import retry, wait_at_most
from rostra.runtime.observability.log import get
from rostra.server.federation.imports.confirmations import Confirmations
from rostra.server.federation.imports.exporter import Exporter
from rostra.server.federation.imports.importer import LinkImporter
from rostra.server.federation.imports.protocol import NAME_CHARS_MAX, VERB, Quota
from rostra.server.federation.link.connections import LinkConnections
from rostra.server.federation.link.live_link import CONTACT_MS_MAX
from rostra.server.federation.metrics import Sample
from rostra.server.federation.row_streams import relay
from rostra.server.node.forwarding import Spawn
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.dispatch import BYTE_STREAMS_MAX
from rostra.server.rpc.method import Arguments, handle, method_table, text_in
from rostra.server.rpc.outcomes import settle
from rostra.server.state.engine.effects import (
    Effects,
    LinkChanged,
    WantedImportsChanged,
    may_include,
)
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.resource import Pair
from rostra.server.state.federation.imported import WANTED_MAX, PurgeImports, WantImports
from rostra.server.state.federation.link import ACCEPTED
from rostra.server.state.tables import Tables
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Conflict, Denied, NoLeader, RostraError
from rostra.wire.methods.imports import IMPORTS_WANT, WANT_EXPIRES_S, WANT_SERVICES_MAX, ImportsWanted
from rostra.wire.rpc import ByteStream, Served

log = get("imports")

#: While there are links, a server checks this often whether it has become the leader.
LEADER_CHECK_S = 0.2
_EFFECTS = frozenset({LinkChanged})
#: How often the leader looks for wanted services that have expired.
SWEEP_EVERY_S = 30.0


class _Running(NamedTuple):
    importer: LinkImporter
    task: asyncio.Task[object]
    tables: Lookups
    link_index: int  # the `create_index` of the link


class Imports:
    """Both ends of imports on one server. Without links, its task only waits."""

    def __init__(self, node: ServerNode, connections: LinkConnections, spawn: Spawn, directory: Path | None) -> None:
        self._node = node
        self._connections = connections
        self._spawn = spawn
        self.quota = Quota()
        self.confirmations = Confirmations(node, directory)
        self.exporter = Exporter(node, spawn)
        self.wants = Wants(node)
        self._running: dict[str, _Running] = {}
        self._changed = asyncio.Event()
        node.observers.add("imports", self._on_effects)

    async def run(self) -> None:
        node = self._node
        while True:
            self._changed.clear()
            self._follow_links()
            if node.is_leader:
                try:
                    await self._purge()
                    await self.wants.expire()
                except RostraError as e:
                    log.debug("cannot delete obsolete imports yet; retrying", reason=e.message)
            else:
                self.wants.forget_times()
                self._note_current()
            has_work = node.tables.links.rows or node.tables.imported.rows
            await wait_at_most(LEADER_CHECK_S if has_work else None, self._changed.wait())

    def samples(self, tables: Tables) -> Iterator[Sample]:
        node = self._node
        for site, status in node.tables.import_status.rows.items():
            is_stale = not status.is_current and status.confirmed_ms
            age_s = max(0, node.wall_ms() - status.confirmed_ms) / 1000 if is_stale else 0
            yield Sample("imports.current", int(status.is_current), site)
            yield Sample("imports.age_seconds", age_s, site)
            yield Sample("imports.withheld", status.withheld, site)
            for what in ("services", "rows", "bytes"):
                yield Sample(f"imports.{what}", tables.import_usage[site, what], site)

    def relay(self, served: Served, request_id: int, site: str, arguments: Sequence[Any]) -> None:
        """Relay the stream of a leader that has no connection of its own to the exporter."""
        if served.peer.role != "server":
            raise Denied("only a server of this datacenter may import services")
        client = self._connections.control(site)
        if client is None or served.byte_streams >= BYTE_STREAMS_MAX:
            raise NoLeader(f"the server {self._node.name} cannot relay the imports from {site}")
        near = served.open_bytes(request_id)

        async def work() -> None:
            await relay(near, client.byte_stream(VERB, *arguments), self._spawn)

        near.on_cancel = self._spawn(settle(near.end, near.fail, work)).cancel

    def _on_effects(self, effects: Effects) -> None:
        if may_include(effects, _EFFECTS):
            self._changed.set()
        if may_include(effects, {WantedImportsChanged}):
            for running in self._running.values():
                running.importer.wants_changed.set()

    def _note_current(self) -> None:
        """Note which imports are current, at a server that does not lead: the leader would record any that are not."""
        node = self._node
        has_leader, contact_ms = node.contact()
        if not has_leader or contact_ms >= CONTACT_MS_MAX:
            return
        for site, status in node.tables.import_status.rows.items():
            if self._connections.rtt_s(site) is not None:
                self.confirmations.note(status, node.wall_ms() - contact_ms)

    def _follow_links(self) -> None:
        node = self._node
        tables = self._node.tables
        links = tables.links.rows.values() if node.is_leader else ()
        accepted = {link.name: link.create_index for link in links if link.state in ACCEPTED}
        for site, running in list(self._running.items()):
            if running.tables is not tables or accepted.get(site) != running.link_index:
                self._running.pop(site).task.cancel()
        for site in sorted(accepted.keys() - self._running.keys()):
            importer = LinkImporter(
                node,
                site,
                self.quota,
                self.confirmations,
                open_stream=partial(self._open_stream, site),
                routes_changed=self._connections.changed,
                spawn=self._spawn,
            )
            task = self._spawn(retry(f"imports from {site}", importer.run))
            self._running[site] = _Running(importer, task, tables, accepted[site])

    def _open_stream(self, site: str) -> ByteStream:
        """Open a stream on this server's own connection, which also works while both sites claim to be the primary."""
        if (client := self._connections.control(site)) is not None and client.open:
            return client.byte_stream(VERB, tuple(self.quota))
        if neighbours := self._connections.neighbours(site):
            return min((client for _, client in neighbours), key=lambda client: len(client.streams)).byte_stream(
                "dc", site, VERB, tuple(self.quota)
            )
        raise NoLeader(f"there is no connection to {site}")

    async def _purge(self) -> None:
        """Delete the rows of removed links, until the links change."""
        node = self._node
        while sites := await node.read(lambda tables: tables.imported_of.keys() - tables.import_status.rows.keys()):
            await node.own_write(PurgeImports(min(sites)), hold_s=2)
            if self._changed.is_set():
                return


# The services of federated datacenters that this site's agents want.
#
# The Raft log has only the names. The leader keeps in memory when each was last asked for, so a renewal writes nothing.
# A new leader starts all timers again: a service may be imported for too long, but is never dropped early.


class Wants:
    """Serves IMPORTS_WANT, and removes the wanted services that have expired."""

    def __init__(self, node: ServerNode) -> None:
        self._node = node
        self._asked_at: dict[Pair, float] = {}
        self._swept_at = node.clock()
        self.table = method_table(handle(IMPORTS_WANT, self._want, _may_want))

    def forget_times(self) -> None:
        """Start all timers again. Call this while another server leads."""
        self._asked_at.clear()

    async def expire(self) -> None:
        """Remove the services that no agent has asked for lately. Call this on the leader. Raises RostraError."""
        node = self._node
        now = self._node.clock()
        if now - self._swept_at < SWEEP_EVERY_S:
            return
        self._swept_at = now
        wanted = await node.read(lambda tables: {site: list(names) for site, names in tables.wanted_of.items()})
        keys = ((site, name) for site, names in wanted.items() for name in names)
        self._asked_at = {key: self._asked_at.get(key, now) for key in keys}
        for site, names in wanted.items():
            expired = [name for name in names if now - self._asked_at.get((site, name), now) > WANT_EXPIRES_S]
            if expired:
                await node.own_write(WantImports(site, removed=tuple(expired[:WANT_SERVICES_MAX])), hold_s=2)

    async def _want(self, peer: Peer, args: ImportsWanted, caller: Caller | None) -> None:
        record = partial(self._record, text_in(args, "site", NAME_CHARS_MAX), _services_in(args))
        await self._node.forwarder.call(IMPORTS_WANT, args, caller, record, timeout_s=5.0)

    async def _record(self, site: str, services: Sequence[str]) -> None:
        node = self._node
        room = WANTED_MAX - await node.read(lambda tables: len(tables.wanted_of.get(site, ())))
        tables = node.tables
        link = tables.links.get(site)
        names = {name.lower() for name in services}
        if link is not None and link.is_peer:
            return  # a peer sends what it exports
        if link is None or not link.is_datacenter:
            raise Conflict(f"{site} is not a federated datacenter: see `rostra link list`")
        added = sorted(name for name in names if (site, name) not in tables.wanted_imports.rows)
        self._asked_at |= {(site, name): node.clock() for name in names.difference(added[room:])}
        if added[:room]:
            await node.own_write(WantImports(site, tuple(added[:room])), hold_s=2)
        if added[room:]:
            raise Conflict(f"proxies may call at most {WANTED_MAX} services of {site}; remove unused upstreams")


def _may_want(can: Authorizer, tables: Lookups, args: Arguments) -> bool:
    return all(map(can.service_read, _services_in(args)))


def _services_in(args: Arguments) -> Sequence[str]:
    services = args["services"]
    if not isinstance(services, tuple | list) or not 0 < len(services) <= WANT_SERVICES_MAX:
        raise BadRequest(f"services must be a list of 1 to {WANT_SERVICES_MAX} names")
    for name in services:
        if type(name) is not str or len(name.lower()) > NAME_CHARS_MAX or not can_be_service(name):
            raise BadRequest(f"{str(name)[:64]!r} is not the name of a service in the mesh")
    return services
