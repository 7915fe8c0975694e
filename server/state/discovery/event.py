"""User events: a name and a small payload, delivered to watchers of the event list. The newest 256 are kept.

An event may target only some nodes. Servers store its filters unchanged, and agents apply them.
"""

from collections.abc import Iterable
from typing import ClassVar, NamedTuple

from msgspec import Struct

from rostra.acl.authorizer import Authorizer
from rostra.server.state.engine.cursors import scan
from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.transaction import PublicQuery, Tables, Tx, View
from rostra.wire.errors import BadRequest

EVENTS_KEPT = 256
#: The maximum size of an event's name, payload and filters together.
EVENT_SIZE_MAX = 512


class EventRow(NamedTuple):
    id: str
    name: str
    payload: bytes = b""
    node_filter: str = ""  # regular expressions that select the recipients
    service_filter: str = ""
    tag_filter: str = ""
    create_index: int = 0


class FireEvent(Struct, frozen=True):
    """Fire a user event. `id` is generated before the command enters the Raft log."""

    kind: ClassVar[str] = "event.fire"
    id: str
    name: str
    payload: bytes = b""
    node_filter: str = ""
    service_filter: str = ""
    tag_filter: str = ""

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return can.event_write(self.name)

    def apply(self, tx: Tx) -> None:
        if not self.id or not self.name:
            raise BadRequest("an event needs an id and a name")
        filters = (self.node_filter, self.service_filter, self.tag_filter)
        if len(self.payload) + sum(map(len, (self.name, *filters))) > EVENT_SIZE_MAX:
            raise BadRequest(f"user event exceeds configured limit of {EVENT_SIZE_MAX} bytes before encoding")
        add_event(tx, EventRow(self.id, self.name, self.payload, *filters, tx.index))


def add_event(tx: Tx, row: EventRow) -> None:
    events = tx.tables.events
    tx.put(events, _order(row), row)
    tx.invalidate("table:events", _order(row))
    if len(events.rows) > EVENTS_KEPT:
        oldest = next(iter(events.order or ()))
        tx.delete(events, oldest)
        tx.invalidate("table:events", oldest)


class Events(Struct, PublicQuery, frozen=True):
    """Query {zero-padded index: EventRow} of the stored events, oldest first."""

    kind: ClassVar[str] = "event.list"

    def keys(self, view: View) -> Iterable[str]:
        view.reads("table:events")
        return scan(view.tables.events.order)

    def row(self, view: View, key: str) -> EventRow | None:
        return view.tables.events.get(key)

    def visible(self, can: Authorizer, key: str, row: EventRow) -> bool:
        return can.event_read(row.name)


class EventResource(Resource, commands=(FireEvent,), queries=(Events,)):
    """Events in the order in which they were fired."""

    def declare(self) -> None:
        self.events: Table[str, EventRow] = Table("events", EventRow, key=_order, ordered=True)


def _order(row: EventRow) -> str:
    return order_of(row.create_index)


def order_of(index: int) -> str:
    """Return the row key of the event that was fired at this index."""
    return f"{index:020}"
