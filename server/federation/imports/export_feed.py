"""The rows that one site may import from this one, and their changes since the previous batch.

The feed listens to the watch keys of the local queries behind each topic. It evaluates only the rows that a command has
touched, so the cost of a change does not depend on the number of services. It reads only local tables: imports are
never exported again.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Any, NamedTuple

from msgspec import Struct, field

from rostra.mesh.chain import entries_read
from rostra.mesh.entries import EntryKey
from rostra.mesh.fields import Json
from rostra.runtime.concurrency.slices import in_slices, next_slice
from rostra.server.federation.imports.exported_rows import MESH_GATEWAY, entry_data, instance_data, local_entry
from rostra.server.federation.imports.protocol import NAME_CHARS_MAX, ROW_BYTES_MAX, Quota, digest_of
from rostra.server.node.server_node import ServerNode
from rostra.server.state.discovery.catalog import mesh_destination
from rostra.server.state.discovery.health import ConnectInstances, ServiceInstances
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.resource import Pair
from rostra.server.state.engine.transaction import View
from rostra.server.state.federation.exports import NEVER_EXPORTED, WATCH_KEY, Exported, exported_to, local_targets
from rostra.server.state.federation.imported import (
    CHAIN,
    CONNECT,
    GATEWAYS,
    IMPORTED,
    NOT_EXPORTED,
    OVER_QUOTA,
    SERVICE,
    STATE,
    STATE_KEY,
    Place,
    tag_count,
)
from rostra.server.state.mesh.config_entry import ROUTING_KINDS, ChainEntries, find_entry
from rostra.server.state.mesh.gateway import GatewayInstances
from rostra.server.state.tables import Tables
from rostra.wire.errors import RostraError
from rostra.wire.transport.frames import pack

#: Handles the invalidation of a row key.
_Handler = Callable[[Tables, Any], None]
#: New data by place. None deletes the row.
Changes = dict[Place, bytes | None]


class _Listener:
    """Calls `changed(row key or None)` when a command invalidates one of its watch keys."""

    def __init__(self, node: ServerNode, changed: Callable[[Any], None], failed: Callable[[RostraError], None]) -> None:
        self._failed = failed
        self._node = node
        self._changed = changed
        self._watch_keys: tuple[str, ...] = ()
        self.broad_keys: tuple[str, ...] = ()

    def listen(self, watch_keys: Iterable[str]) -> None:
        old, self._watch_keys = self._watch_keys, tuple(dict.fromkeys(watch_keys))
        self._node.watches.move(self, old, self._watch_keys)

    def invalidate(self, key: object, index: int) -> None:
        self._changed(key)

    def fail(self, error: RostraError) -> None:
        self._failed(error)


class _Sent(NamedTuple):
    digest: int
    size_bytes: int
    tags: int


class _Topic(Struct):
    listener: _Listener
    users: set[str] = field(default_factory=set)  # the services that need it
    sent: dict[Pair, _Sent] = field(default_factory=dict)  # by row key
    withheld: set[Pair] = field(default_factory=set)  # the rows that did not fit into the quota


class ExportFeed:
    """One stream's view of what `site` imports. `wake` is set when `take` may have changes. Call `close` at the end."""

    def __init__(self, node: ServerNode, site: str, quota: Quota) -> None:
        self._node = node
        self._site = site
        self._quota = quota
        self.tables = node.tables
        self.wake = asyncio.Event()
        self.wanted: set[str] = set()
        self._exported = Exported(frozenset(), False)
        self._needs: dict[str, set[Pair]] = {}  # service -> its topics, as (part, name)
        self._states: dict[str, bytes] = {}  # service -> the data of its row of the part STATE
        self._topics: dict[Pair, _Topic] = {}
        self._gateway_names: set[str] = set()
        self._rows = self._size_bytes = self._tags = 0
        #: The services beyond the quota's number, those that lack some rows, and the topics that lack those rows.
        self._left_out: set[str] = set()
        self._incomplete: set[str] = set()
        self._short_topics: set[Pair] = set()
        self._has_freed_room = False
        #: What `take` has to look at. None stands for all rows of a topic.
        self._is_selection_dirty = True
        self._dirty_services: set[str] = set()
        self._dirty_wants: set[str] = set()
        self._dirty_rows: dict[Pair, set[Pair] | None] = {}
        self._dirty_states: set[str] = set()
        self._invalidated: dict[tuple[_Handler, object], None] = {}
        self._changes: Changes = {}
        self._error: RostraError | None = None  # set once a change may have been missed
        self._listeners = [
            _Listener(node, partial(self._note_invalidation, changed), self._fail)
            for changed in (self._instance_changed, self._entry_changed)
        ]
        self._listeners.append(_Listener(node, self._exports_changed, self._fail))

    @property
    def withheld(self) -> int:
        """The number of services that the importer has only in part, or not at all."""
        return len(self._left_out) + len(self._incomplete)

    async def start(self) -> None:
        instances, entries, exports = self._listeners
        exports.listen([WATCH_KEY])
        instances.listen(["table:services"])
        entries.listen(f"table:{kind}" for kind in ROUTING_KINDS)
        services = await self._step(lambda tables: list(tables.services.rows.values()))
        async for part in in_slices(services):
            self._gateway_names.update(row.name.lower() for row in part if row.kind == MESH_GATEWAY)
        self._add_topic((GATEWAYS, ""), "")

    def close(self) -> None:
        for listener in (*self._listeners, *(topic.listener for topic in self._topics.values())):
            listener.listen(())

    def want(self, added: Collection[str], removed: Collection[str]) -> None:
        self.wanted.difference_update(removed)
        self.wanted.update(added)
        self._dirty_wants.difference_update(removed)  # so that it stays small while the importer does not read
        self._dirty_wants.update(added, (name for name in removed if name in self._needs or name in self._left_out))
        self.wake.set()

    def retry_withheld(self) -> None:
        """Make the next `take` try the withheld rows again, if rows or tags were deleted since the previous call."""
        if self._has_freed_room:
            self._has_freed_room = False
            self._dirty_services |= self._left_out
            self._dirty_rows |= dict.fromkeys(sorted(self._short_topics))

    async def take(self) -> Changes:
        """Return the rows that have changed since the previous call. The first call returns all rows."""
        if self._error is not None:
            raise self._error
        await self._evaluate()
        while self._is_selection_dirty:  # an export may have been withdrawn since its rows were read
            await self._evaluate()
        changes, self._changes = self._changes, {}
        return changes

    async def _evaluate(self) -> None:
        invalidated, self._invalidated = self._invalidated, {}
        await self._for_each(invalidated, self._handle_invalidation)
        if self._is_selection_dirty:
            await self._step(self._select)
        names = self._dirty_services | self._dirty_wants
        self._dirty_services = set()
        self._dirty_wants = set()
        for name in sorted(names, key=lambda name: (name not in self._needs, name)):  # removals make room first
            await self._step(partial(self._plan, name))
        dirty, self._dirty_rows = self._dirty_rows, {}
        for key, row_keys in dirty.items():
            if key in self._topics:
                await self._refresh(key, row_keys)
        names, self._dirty_states = self._dirty_states, set()
        await self._for_each(names, self._put_state)

    async def _step[T](self, step: Callable[[Tables], T]) -> T:
        await next_slice()
        return await self._node.read(step, once=True)

    async def _for_each[T](self, items: Iterable[T], handle: Callable[[T, Tables], None]) -> None:
        async for part in in_slices(items):
            for item in part:
                await self._node.read(partial(handle, item), once=True)

    # -- what commands have touched -----------------------------------------------------------------------------

    def _fail(self, error: RostraError) -> None:
        self._error = error
        self.wake.set()

    def _note_invalidation(self, handler: _Handler, key: object) -> None:
        """Leave an invalidation to `take`, because its change may not be visible yet."""
        self._invalidated[handler, key] = None
        self.wake.set()

    def _handle_invalidation(self, invalidation: tuple[_Handler, object], tables: Tables) -> None:
        handler, key = invalidation
        handler(tables, key)

    def _exports_changed(self, key: object) -> None:
        self._is_selection_dirty = True
        self.wake.set()

    def _entry_changed(self, tables: Tables, key: Pair) -> None:
        if self._exported.is_all:
            self._touch_service(key[1])

    def _instance_changed(self, tables: Tables, key: Pair) -> None:
        row = tables.services.get(key)
        if row is None:
            self._has_freed_room |= bool(self._left_out)  # a service that was left out may be gone
            return
        if row.kind == MESH_GATEWAY and row.name.lower() not in self._gateway_names:
            self._gateway_names = {name for name in self._gateway_names if name in tables.instances_of}
            self._gateway_names.add(row.name.lower())
            self._touch_rows((GATEWAYS, ""), None)
        name = (mesh_destination(row) if row.kind else row.name).lower()
        if self._exported.is_all and name and name not in self._needs:
            self._touch_service(name)

    def _touch_service(self, name: str) -> None:
        self._dirty_services.add(name)
        self.wake.set()

    def _touch_rows(self, key: Pair, row_key: Pair | None) -> None:
        if row_key is None:
            self._dirty_rows[key] = None
        elif (row_keys := self._dirty_rows.setdefault(key, set())) is not None:
            row_keys.add(row_key)
        if key[0] == CHAIN:
            self._dirty_services.add(key[1])  # its targets may have changed
        self.wake.set()

    # -- which services and topics ------------------------------------------------------------------------------

    def _select(self, tables: Tables) -> None:
        before = self._exported
        self._is_selection_dirty = False
        self._exported = exported_to(tables, self._site)
        self._dirty_services |= before.names ^ self._exported.names
        if before.is_all != self._exported.is_all:
            routed = (name for kind in ROUTING_KINDS for _, name in tables.entries_of_kind.get(kind, ()))
            self._dirty_services.update(self._needs, self._left_out, tables.instances_of, tables.meshed_for, routed)

    def _is_exported(self, name: str, tables: Tables) -> bool:
        if name == NEVER_EXPORTED or len(name) > NAME_CHARS_MAX:
            return False
        if name in self._exported.names or not self._exported.is_all:
            return name in self._exported.names
        return (
            name in tables.meshed_for
            or any((kind, name) in tables.entries.rows for kind in ROUTING_KINDS)
            or any(not tables.services.rows[key].kind for key in tables.instances_of.get(name, ()))
        )

    def _plan(self, name: str, tables: Tables) -> None:
        """Add and remove the topics of one service."""
        is_exported = self._is_exported(name, tables)
        needs = set[Pair]()
        is_listed = is_exported or name in self.wanted
        self._left_out.discard(name)
        if is_listed and name not in self._needs and len(self._needs) >= self._quota.services:
            self._left_out.add(name)
            return
        if is_exported:
            needs = {(CHAIN, name), (SERVICE, name), (CONNECT, name)}
            needs.update((CONNECT, target) for target in local_targets(tables, name))
        elif is_listed and name != NEVER_EXPORTED:
            needs = {(CONNECT, name)}
        before = self._needs.pop(name, set())
        if is_listed:
            self._needs[name] = needs
        for key in sorted(needs - before):
            self._add_topic(key, name)
        for key in before - needs:
            self._leave_topic(key, name)
        self._dirty_states.add(name)

    def _add_topic(self, key: Pair, user: str) -> None:
        if key not in self._topics:
            self._topics[key] = _Topic(
                _Listener(self._node, lambda row_key: self._touch_rows(key, row_key), self._fail)
            )
            self._dirty_rows[key] = None
        self._topics[key].users.add(user)

    def _leave_topic(self, key: Pair, user: str) -> None:
        topic = self._topics[key]
        topic.users.discard(user)
        if not topic.users:
            for row_key in list(topic.sent):
                self._put(key, row_key, None)
            self._topics.pop(key).listener.listen(())
            self._short_topics.discard(key)

    # -- rows ---------------------------------------------------------------------------------------------------

    def _queries(self, part: str, name: str) -> list[Query[Any]]:
        if part == GATEWAYS:
            return [ServiceInstances(one) for one in sorted(self._gateway_names)]
        if part == CONNECT:
            return [ConnectInstances(name), GatewayInstances(name)]
        return [ChainEntries(name) if part == CHAIN else ServiceInstances(name)]

    async def _refresh(self, key: Pair, row_keys: Collection[Any] | None) -> None:
        """Evaluate some rows of a topic, or all of them."""
        part, name = key
        topic = self._topics[key]
        queries = self._queries(part, name)
        current = None

        def list_and_listen(tables: Tables) -> dict[Any, None]:
            view = View(tables)
            found = dict.fromkeys(row_key for query in queries for row_key in query.keys(view))
            topic.listener.listen(view.watch_keys)
            topic.listener.broad_keys = view.broad_keys
            if part == CHAIN:
                return dict.fromkeys(one for one in self._local_chain(name, tables) if one in found)
            return found

        def put(row_key: Pair, tables: Tables) -> None:
            rows = (query.row(View(tables), row_key) for query in queries if current is None or row_key in current)
            self._put(key, row_key, self._encoded(part, next(filter(None, rows), None)))

        await next_slice()
        if row_keys is None:
            current = await self._step(list_and_listen)
            row_keys = dict.fromkeys((*topic.sent, *topic.withheld)) | current
        had_rows = bool(topic.sent or topic.withheld)
        await self._for_each(row_keys, put)
        if bool(topic.withheld) != (key in self._short_topics):
            self._short_topics ^= {key}
            self._dirty_states |= topic.users
        if had_rows and not (topic.sent or topic.withheld) and part != GATEWAYS and self._exported.is_all:
            self._touch_service(name)  # the service may be gone

    def _local_chain(self, name: str, tables: Tables) -> list[EntryKey]:
        """Return the keys of a chain's entries, without those of services that it reaches only at other sites."""
        datacenter = self._node.datacenter

        def find(key: EntryKey) -> Json | None:
            entry = find_entry(tables, key)
            return entry and local_entry(entry, datacenter)

        return entries_read(name, find, datacenter)

    def _encoded(self, part: str, row: Any) -> bytes | None:
        if row is None:
            return None
        return entry_data(row.entry, self._node.datacenter) if part == CHAIN else instance_data(part, row)

    def _put(self, key: Pair, row_key: Pair, data: bytes | None) -> None:
        """Record a row's change, if it has changed. A row that does not fit into the quota is withheld."""
        topic = self._topics[key]
        place = (*key, *row_key)
        old = topic.sent.pop(row_key, None)
        if old is not None:
            self._count(old, -1)
        topic.withheld.discard(row_key)
        if data is not None:
            new = _Sent(digest_of(place, data), len(data), tag_count(key[0], data))
            if self._fits(row_key, new):
                topic.sent[row_key] = new
                self._count(new, 1)
                self._has_freed_room |= old is not None and new.tags < old.tags
            else:
                topic.withheld.add(row_key)
                data = None
        if topic.sent.get(row_key) != old:
            self._changes[place] = data
            self._has_freed_room |= data is None

    def _count(self, row: _Sent, sign: int) -> None:
        self._rows += sign
        self._size_bytes += sign * row.size_bytes
        self._tags += sign * row.tags

    def _fits(self, row_key: Pair, row: _Sent) -> bool:
        quota = self._quota
        return (
            self._rows < quota.rows
            and row.size_bytes <= min(ROW_BYTES_MAX, quota.size_bytes - self._size_bytes)
            and self._tags + row.tags <= quota.tags
            and max(map(len, row_key)) <= NAME_CHARS_MAX
        )

    def _put_state(self, name: str, tables: Tables) -> None:
        needs = self._needs.get(name)
        place = (STATE, name, *STATE_KEY)
        self._incomplete.discard(name)
        if needs is None:
            if self._states.pop(name, None) is not None:
                self._changes[place] = None
                self._has_freed_room = True
            return
        state = IMPORTED if needs else NOT_EXPORTED
        if needs & self._short_topics:
            state = OVER_QUOTA
            self._incomplete.add(name)
        instances = tables.instances_of.get(name)
        spelled = tables.services.rows[instances[0]].name if instances else name
        data = pack((spelled, state, (SERVICE, name) in needs))
        if self._states.get(name) != data:
            self._changes[place] = self._states[name] = data
